"""Objects nested inside module variables are passed to steps by reference, and their compensations are steps."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.applications import Starlette

from streammesh.runs.run import Run
from tests.runs.shapes import Shape
from tests.runs.world import World


class Plain:
    def __init__(self) -> None:
        self.lines: list[Any] = []

    def append(self, line: Any) -> None:
        self.lines.append(line)


@dataclass
class Record:
    lines: list[Any] = field(default_factory=list)

    def append(self, line: Any) -> None:
        self.lines.append(line)


@dataclass(slots=True)
class Slots:
    inner: Any = None


class Container:
    def __init__(self) -> None:
        self._services: dict[type, Any] = {}
        self._hidden = Slots()

    def get(self, kind: type) -> Any:
        return self._services[kind]

    @property
    def shown(self) -> Slots:
        return self._hidden


app, space, container = Starlette(), SimpleNamespace(state=SimpleNamespace()), Container()
tenants: dict[str, Any] = {"ada": SimpleNamespace()}


@functools.cache
def settings() -> Slots:
    return Slots(Slots())


def audit_of_app() -> Any:
    return app.state.audit


def put_everywhere(way: str, audit: Any) -> None:
    app.state.audit = audit if way in ("starlette", "function", "getattr") else None
    space.state.audit = audit if way in ("attributes", "comprehension") else None
    container._hidden.inner = audit if way == "property" else None
    container._services[Plain] = SimpleNamespace(audit=audit) if way == "container" else None
    tenants["ada"].audit = audit if way == "item" else None
    settings().inner.inner = audit if way == "cache" else None


#: Each is a workflow of its own: the names in its code are all that is known of the way.
WAYS = {
    "starlette": "app.state.audit",
    "attributes": "space.state.audit",
    "comprehension": "next(space.state.audit for _ in 'a')",
    "getattr": "getattr(app.state, 'audit')",
    "property": "container.shown.inner",
    "function": "audit_of_app()",
    "container": "container.get(Plain).audit",
    "item": "tenants['ada'].audit",
    "cache": "settings().inner.inner",
}
USES = {
    "method": "await run.step(audit.append, 1)",
    "task": "await asyncio.gather(run.step(audit.append, 1))",
    "undo": "await undone(run, audit.append, 1)",
    "argument": "await run.step(add, audit, 1)",
    "argument of an undo": "await undone(run, add, audit, 1)",
}


def add(audit: Any, line: Any) -> None:
    audit.append(line)


async def undone(run: Run, *undo: Any) -> None:
    try:
        async with run.saga() as saga:
            saga.undo(*undo)
            raise ZeroDivisionError
    except ZeroDivisionError:
        await asyncio.sleep(1)


def steps_of(workflow: Callable[..., Any]) -> int:
    world = World(Shape("deep", workflow))
    assert world.run()[0] == "succeeded"
    return sum(record["what"] == "step" for record in world.journal)


@pytest.mark.parametrize(
    ("way", "use", "kind"),
    [
        (way, use, kind)
        for number, way in enumerate(WAYS)
        for use in USES
        for kind in (Plain, Record, list)
        # For data among the arguments no function is looked into: each step with a dict would pay for that.
        if number < 5 or kind is Plain or "argument" not in use
    ],
)
def test_object_nested_in_a_global_variable_is_passed_to_a_step_by_reference(way: str, use: str, kind: type) -> None:
    put_everywhere(way, audit := kind())
    made: dict[str, Any] = {}
    exec(compile(f"async def deep(run):\n audit = {WAYS[way]}\n {USES[use]}", __file__, "exec"), globals(), made)  # noqa: S102
    assert steps_of(made["deep"]) == 1
    assert getattr(audit, "lines", audit) == [1]


def test_step_gets_a_copy_of_a_list_or_record_that_the_workflow_stored_in_a_global_collection() -> None:
    async def keeps(run: Run) -> Any:
        tenants["ada"].kept = {"lines": (lines := list[int]()), "record": (record := Record())}
        await run.step(lines.append, 1)
        await run.step(record.append, 1)
        return lines + record.lines

    assert World(Shape("keeps", keeps)).run() == ("succeeded", [])


@functools.cache
def shipping(cart: Plain) -> int:
    return 5


@pytest.mark.parametrize("way", ["key of a cache", "record in a table", "item of a table"])
def test_step_gets_a_copy_of_an_object_that_the_workflow_stored_in_a_global_dict_or_cache(way: str) -> None:
    async def keeps(run: Run) -> Any:
        cart = Plain()
        if "cache" in way:
            shipping(cart)
        space.state.carts = {run.id: Slots(cart) if "record" in way else cart}
        await run.step(cart.append, 1)
        return space.state.carts[run.id].inner.lines if "record" in way else cart.lines

    assert World(Shape("keeps", keeps)).run() == ("succeeded", [])


class Settings(dict[str, Any]):
    def __init__(self) -> None:
        super().__init__(keys=[], values=[])
        self.__dict__ = self


config = Settings()


def test_step_gets_a_copy_of_an_argument_that_the_workflow_also_stored_on_a_global_object() -> None:
    async def keeps(run: Run) -> Any:
        space.state.last = record = Record([*config["keys"]])
        await run.step(add, record, 1)
        return record.lines

    assert World(Shape("keeps", keeps)).run() == ("succeeded", [])


class Proxy:
    __slots__ = ("asked",)

    def __init__(self) -> None:
        self.asked: list[str] = []

    def __getattr__(self, name: str) -> Any:
        self.asked.append(name)
        raise KeyError(name)

    @property
    def __dict__(self) -> Any:  # type: ignore[override]
        return self.__getattr__("__dict__")


def test_passing_a_proxy_object_to_a_step_does_not_access_its_dunder_dict() -> None:
    space.state.db = proxy = Proxy()

    async def passes(run: Run) -> None:
        await run.step(forget, Plain(), space.state.db.asked)
        async with run.saga() as saga:
            saga.undo(forget, space.state.db)

    assert (steps_of(passes), "__dict__" in proxy.asked) == (1, False)


def test_compensation_receives_bytes_unchanged() -> None:
    async def fails(run: Run) -> None:
        with suppress(ZeroDivisionError):
            async with run.saga() as saga:
                saga.undo(add, space.state.audit, parts := [b"a"])
                parts.clear()
                raise ZeroDivisionError

    put_everywhere("attributes", audit := Plain())
    assert (steps_of(fails), audit.lines) == (1, [[b"a"]])


def test_compensation_added_by_a_finished_asyncio_task_gets_a_global_object_by_reference() -> None:
    async def prepare(saga: Any) -> None:
        saga.undo(space.state.audit.append, 1)
        saga.undo(add, space.state.audit, line := [2])
        line.clear()

    async def fails(run: Run) -> None:
        with suppress(ZeroDivisionError):
            async with run.saga() as saga:
                await asyncio.create_task(prepare(saga))
                raise ZeroDivisionError

    put_everywhere("attributes", audit := Plain())
    assert (steps_of(fails), audit.lines) == (2, [[2], 1])


def forget(*given: Any) -> None: ...


@pytest.mark.parametrize(
    ("given", "steps"),
    [(lambda run: b"\xff", 1), (lambda run: {"a": b"\xff"}, 1), (lambda run: Plain(), 0), (lambda run: [run], 0)],
)
def test_compensation_is_journaled_as_a_step_unless_it_gets_the_run_or_a_workflow_local_object(
    given: Callable[[Run], Any], steps: int
) -> None:
    async def undoes(run: Run) -> None:
        await undone(run, forget, given(run))

    assert steps_of(undoes) == steps


def test_pathlib_method_used_as_a_compensation_runs_once_as_a_step(tmp_path: Path) -> None:
    (tmp_path / "draft").touch()

    async def undoes(run: Run) -> None:
        await undone(run, (tmp_path / "draft").unlink)

    assert (steps_of(undoes), (tmp_path / "draft").exists()) == (1, False)
