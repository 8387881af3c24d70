"""Both type checkers find exactly the planted mistakes in `uses.py` and in a caller that uses generated stubs.

They find no errors in `workers/` or in the programs of the how-to and service guides.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from streammesh.cli import run
from tests.docs.test_howtos import with_driver
from tests.docs.test_pages import HOWTOS, SERVICE, save
from tests.support.markdown_session import blocks
from tests.support.node import node

USES = Path(__file__).with_name("uses.py")
ROOT = USES.parents[2]
SERVICE_FILES = ("payments.py", "api.py", "books.py", "panel.py", "refunds.py")
#: A caller with the types of `stub_agent.py`, and without its code.
CALLER = """
from typing import Any, assert_type
from shop_stubs import Address, Box, Colour, Line, echo, order_v2, pack_lines, print
from streammesh import Mesh, RunHandle

async def client(mesh: Mesh) -> None:
    assert_type(await mesh.call(pack_lines, lines=[Line("lamp", colour=Colour.BLUE)], way="air"), Box)
    assert_type(await mesh.start(order_v2.with_options(id="o-1"), lines=[]), RunHandle[dict[str, Box]])
    await mesh.enqueue(print, Address(town="Ulm"), a5=2)
    assert_type(await mesh.call(echo, x=5), Any)
    await mesh.call(pack_lines, lines=["lamp"])  # wrong
    await mesh.call(pack_lines, lines=[], way="land")  # wrong
    await mesh.call(pack_lines, lines=[], pool=None)  # wrong
    await mesh.enqueue(print, Address(street="Hof"))  # wrong
    await mesh.start(pack_lines, line=[])  # wrong
    pack_lines([])  # wrong
"""
#: Only mypy checks the package, so only mypy must find these.
ENGINE = """
from streammesh.runs.engine.journal_records import CancelRecord, Record

def engine(record: Record, cancel: CancelRecord) -> None:
    print(record["path"], record["after"] + 1, cancel["by"])
    print(record["paht"])  # wrong
    print(cancel["path"])  # wrong
    record["after"] = "1"  # wrong
    record = {"what": "call", "nmae": "add"}  # wrong
    print(record["what"] == "cal")  # wrong
    print("eror" in record and record["error"])  # wrong
"""


def wrong(text: str) -> set[int]:
    """The lines with a planted mistake."""
    return {number for number, line in enumerate(text.splitlines(), 1) if line.endswith("# wrong")}


@pytest.mark.parametrize(
    "checker",
    [
        # With the settings and the cache of ops/test: only these files are new to it.
        pytest.param(["mypy", "--no-error-summary"], id="mypy"),
        pytest.param(["pyright", "--pythonpath", sys.executable], id="pyright", marks=pytest.mark.slow),
    ],
)
@pytest.mark.full
def test_type_checker_finds_exactly_the_planted_mistakes(
    checker: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One process for all files: most of its time goes into the package."""
    assert run(["stubs", "--app", "tests.typing.stub_agent:agent"]) == 0
    (tmp_path / "shop_stubs.py").write_text(capsys.readouterr().out)
    (tmp_path / "caller.py").write_text(CALLER)
    # Of the drivers' files, only this one is imported by a page.
    programs = [block for page in HOWTOS for block in page.blocks if block.kind == "python"]
    programs += [block for page in HOWTOS for block in blocks(with_driver(page)) if block.name == "storage.py"]
    # Later steps of the service replace its files.
    programs += {block.name: block for block in SERVICE.blocks if block.name in SERVICE_FILES}.values()
    save(programs, tmp_path)
    assert len(list(tmp_path.iterdir())) == 2 + len(programs), "two programs have one name"
    expected = {"uses.py": wrong(USES.read_text()), "caller.py": wrong(CALLER)}
    if "mypy" in checker:
        (tmp_path / "engine.py").write_text(ENGINE)
        expected["engine.py"] = wrong(ENGINE)
    environment = os.environ | {"MYPYPATH": str(tmp_path)}
    if "pyright" in checker:
        # Without a Node.js on the PATH, pyright would download one.
        environment["PATH"] = os.pathsep.join((str(Path(node()).parent), environment["PATH"]))
    done = subprocess.run(
        [sys.executable, "-m", *checker, str(USES), str(ROOT / "workers"), *map(str, sorted(tmp_path.iterdir()))],
        # pyright finds the stubs from the folder that it is started in, mypy its settings.
        cwd=ROOT if "mypy" in checker else tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    said = done.stdout + done.stderr
    found = {"uses.py": set[int](), "caller.py": set[int]()}
    for file, number in re.findall(r"(\w+\.py):(\d+):(?:\d+)?.*?error", said):
        found.setdefault(file, set()).add(int(number))
    assert len(wrong(USES.read_text())) > 15
    assert found == expected, said
