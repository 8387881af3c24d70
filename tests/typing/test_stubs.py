"""Generated stubs give callers an agent's types without its code. `test_checkers.py` type-checks the stubs."""

from __future__ import annotations

import asyncio
import enum
import importlib.util
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Generic, TypeVar

import pydantic

from streammesh import Agent, Mesh
from streammesh.cli.views.stubs import Offered, module_text
from streammesh.testing import working
from tests.typing.stub_agent import agent

ROOT = Path(__file__).resolve().parents[2]
T = TypeVar("T")


def _stubs(*options: str, folder: Path = ROOT) -> str:
    said = [sys.executable, "-m", "streammesh", "stubs", *options]
    return subprocess.run(said, cwd=folder, capture_output=True, text=True, timeout=60, check=True).stdout


def _module(text: str, path: Path) -> ModuleType:
    path.write_text(text)
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    sys.modules[path.stem] = module
    spec.loader.exec_module(module)
    return module


async def test_stub_calls_reach_the_agent_and_return_typed_results(url: str, namespace: str, tmp_path: Path) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        typed = _module(
            await asyncio.to_thread(_stubs, "--app", "tests.typing.stub_agent:agent"), tmp_path / "typed.py"
        )
        lines = [typed.Line("lamp", 2, colour=typed.Colour.BLUE), typed.Line("vase")]
        box = await mesh.call(typed.pack_lines, lines=lines, way="air")
        assert (type(box), box.size, box.label) == (typed.Box, (2, 3), "air blue")
        assert await mesh.call(typed.echo, x=1) == [1, {}]
        run = await mesh.start(typed.order_v2, lines=lines)
        assert (await run.result(20))["only"] == typed.Box((2, 3), "sea blue")
        # The live agents say names, and no types.
        live = await asyncio.to_thread(_stubs, "--url", url, "--namespace", namespace)
        assert "def pack_lines(*, lines: Any, due: Any = None, way: Any = None) -> Any:" in live
        untyped = _module(live, tmp_path / "untyped.py")
        assert await mesh.call(untyped.echo, x=2) == [2, {}]
        assert (await (await mesh.start(untyped.order_v2, lines=[{"item": "cup"}])).result(20))["only"][1] == "sea red"


class Status(enum.StrEnum):
    PAID = "paid"


class Right(enum.Flag):
    READ = 1
    WRITE = 2


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]
    status: Status
    took: timedelta


@dataclass
class Basket:
    ids: pydantic.RootModel[list[int]]
    price: Decimal = Decimal("1.5")
    total: Decimal = field(init=False)

    def __post_init__(self) -> None:
        self.total = self.price * len(self.ids.root)


async def test_stubs_support_root_models_and_omit_computed_fields(mesh: Mesh, tmp_path: Path) -> None:
    baskets = Agent("baskets")

    @baskets.capability("total")
    async def total(basket: Basket) -> Decimal:
        return basket.total

    offered = Offered("capability", "total", function=total, takes=baskets.handlers["total"].takes)
    stubs = _module(module_text("baskets", [offered]), tmp_path / "baskets.py")
    async with working(mesh, baskets):
        assert await mesh.call(stubs.total, stubs.Basket([1, 2])) == 3


async def test_stubs_preserve_str_and_flag_enums_and_deserialize_generic_models(mesh: Mesh, tmp_path: Path) -> None:
    pages = Agent("pages")

    @pages.capability("page")
    async def page() -> tuple[Page[int], Right]:
        return Page[int](items=[1], status=Status.PAID, took=timedelta(seconds=90)), Right.READ | Right.WRITE

    offered = Offered("capability", "page", function=page, takes=pages.handlers["page"].takes)
    stubs = _module(module_text("pages", [offered]), tmp_path / "pages.py")
    async with working(mesh, pages):
        found, rights = await mesh.call(stubs.page)
    assert (found.items, found.status, found.took) == ([1], "paid", "PT1M30S")
    assert rights == stubs.Right.READ | stubs.Right.WRITE


def test_text_printed_by_the_app_on_import_does_not_end_up_in_the_stub_module(tmp_path: Path) -> None:
    (tmp_path / "loud.py").write_text(
        "import streammesh\nprint('settings are read')\nagent = streammesh.Agent('loud')\n"
        "agent.capability('ping')(lambda: 1)\n"
    )
    assert _module(_stubs("--app", "loud:agent", folder=tmp_path), tmp_path / "quiet.py").ping
