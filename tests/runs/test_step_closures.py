"""A step cannot change workflow state through closures or arguments, so live runs and replays agree."""

from __future__ import annotations

import asyncio
import io
import logging
import random
import threading
import weakref
from abc import ABC
from array import array
from collections import ChainMap
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Generic, TypeVar

import pytest
import tenacity
from pydantic import BaseModel, PrivateAttr

from streammesh import Agent
from streammesh.errors import ConfigError
from streammesh.runs.run import Run
from streammesh.testing import run_until_idle
from tests.runs.shapes import Shape
from tests.runs.world import World, replayed

OUTSIDE: list[int] = []


class Counter:
    def __init__(self) -> None:
        self.n = 0

    def __call__(self) -> int:
        self.n += 1
        return self.n


async def variables(run: Run) -> Any:
    found, n = list[int](), 0

    def count() -> int:
        nonlocal n
        n += 1
        found.append(n)
        return n

    return [await run.step(count), await run.step(count), n, found]


async def helpers(run: Run) -> Any:
    found = list[int]()

    def keep(n: int) -> None:
        found.append(n)

    async def part(n: int) -> list[int]:
        mine = list[int]()

        def add() -> None:
            keep(n)
            mine.append(n)
            found.append(n)

        await run.step(add)
        await run.step(found.append, n)
        return mine

    return [await asyncio.gather(part(1), part(2)), found]


async def defaults(run: Run) -> Any:
    found = list[int]()

    def keep(into: list[int] = found, *, also: list[int] = found) -> int:
        into.append(1)
        also.append(2)
        return len(into)

    return [await run.step(keep), found]


async def objects(run: Run) -> Any:
    found, counter = list[int](), Counter()
    await run.step(partial(list.append, found), 1)
    return [await run.step(counter), counter.n, found]


async def handlers(run: Run) -> Any:
    found = list[int]()
    known = {"sold": [found.append], "kept": lambda n: found.append(n)}

    def sell() -> None:
        known["sold"][0](1)  # type: ignore[index]
        known["kept"](2)  # type: ignore[operator]

    await run.step(sell)
    return found


@pytest.mark.parametrize(
    ("function", "result"),
    [(variables, [1, 1, 0, []]), (helpers, [[[], []], []]), (defaults, [2, []]), (objects, [1, 0, []]), (handlers, [])],
)
def test_step_cannot_change_workflow_variables(function: Callable[..., Any], result: Any) -> None:
    world = World(Shape(function.__name__, function))
    assert world.run() == ("succeeded", result)
    records, starts, end = replayed(function, world.journal)
    assert (records, starts, end[0]) == ([], [], "succeeded")


def test_step_can_change_objects_outside_the_workflow() -> None:
    cache = list[int]()

    async def keeps(run: Run) -> None:
        await run.step(lambda: cache.append(1))
        await run.step(lambda: OUTSIDE.append(1))

    OUTSIDE.clear()
    assert World(Shape("keeps", keeps)).run()[0] == "succeeded"
    assert (cache, OUTSIDE) == ([1], [1])


def test_step_that_changes_a_workflow_asyncio_event_or_queue_raises_config_error() -> None:
    async def tells(run: Run) -> int:
        event, queue = asyncio.Event(), asyncio.Queue[int]()
        for step in (event.set, lambda: event.set(), partial(lambda n: queue.put_nowait(n), 1)):
            with pytest.raises(ConfigError, match="return a value from the step"):
                await run.step(step)
        return queue.qsize()

    assert World(Shape("tells", tells)).run() == ("succeeded", 0)


T = TypeVar("T")


class Box:
    def __init__(self) -> None:
        self.found: list[int] = []

    def change(self) -> int:
        self.found.append(1)
        return len(self.found)


class Abstract(ABC, Box):
    pass


class Typed(Box, Generic[T]):
    pass


class Slotted:
    __slots__ = ("__hidden", "found")

    def __init__(self) -> None:
        self.found: list[int] = []
        self.__hidden = threading.Lock()

    def change(self) -> int:
        with self.__hidden:
            self.found.append(1)
        return len(self.found)


@dataclass
class Locked:
    lock: Any = field(default_factory=threading.Lock)
    found: list[int] = field(default_factory=list)
    inner: Box = field(default_factory=Box)

    def change(self) -> int:
        with self.lock:
            self.found.append(self.inner.change())
        return len(self.found)


class Private(BaseModel):
    _found: list[int] = PrivateAttr(default_factory=list)

    @property
    def found(self) -> list[int]:
        return self._found

    def change(self) -> int:
        self._found.append(1)
        return len(self._found)


class Parent(Box):
    """Its child knows it."""

    def __init__(self) -> None:
        super().__init__()
        self.child = Holder(weakref.ref(self))


class Holder(Box):
    """Its attributes are no values."""

    def __init__(self, held: object) -> None:
        super().__init__()
        self.held = held


MAKERS: dict[str, Callable[[Run], Any]] = {
    "an abstract base": lambda run: Abstract(),
    "a generic base": lambda run: Typed[int](),
    "slots and a lock": lambda run: Slotted(),
    "a lock": lambda run: Locked(),
    "a child": lambda run: Parent(),
    "private fields": lambda run: Private(),
    "a logger": lambda run: Holder(logging.getLogger("box")),
    "a module": lambda run: Holder(random),
    "a function": lambda run: Holder(lambda: 1),
    "the run": Holder,
}


@pytest.mark.parametrize("kind", MAKERS)
def test_step_cannot_change_a_workflow_object_that_also_holds_resources(kind: str) -> None:
    async def changes(run: Run) -> Any:
        box, told = MAKERS[kind](run), []
        for step in (box.change, lambda: box.change(), partial(type(box).change, box)):
            told.append(await run.step(step))
        told += [await run.step(type(box).change, box), await run.step(lambda boxes: boxes[0].change(), [box])]
        return [told, box.found]

    assert World(Shape("changes", changes)).run() == ("succeeded", [[1] * 5, []])


@pytest.mark.parametrize(
    ("make", "change", "seen"),
    [
        (lambda: random.Random(1), lambda one: one.random(), lambda one: one.random() == random.Random(1).random()),
        (SimpleNamespace, lambda one: setattr(one, "a", 1), lambda one: vars(one) == {}),
        (lambda: ChainMap({}), lambda one: one.update(a=1), lambda one: dict(one) == {}),
        (lambda: array("i"), lambda one: one.append(1), lambda one: len(one) == 0),
        (io.StringIO, lambda one: one.write("a"), lambda one: one.getvalue() == ""),
    ],
    ids=["random", "namespace", "chain-map", "array", "text"],
)
def test_step_cannot_change_standard_library_objects_of_the_workflow(
    make: Callable[[], Any], change: Callable[[Any], Any], seen: Callable[[Any], bool]
) -> None:
    async def changes(run: Run) -> bool:
        one = make()
        await run.step(lambda: change(one) and None)
        await run.step(lambda given: change(given) and None, one)
        return seen(one)

    assert World(Shape("changes", changes)).run() == ("succeeded", True)


def test_function_passed_as_an_argument_cannot_change_workflow_state() -> None:
    async def asks(run: Run) -> Any:
        found = list[int]()

        def keep(n: int) -> None:
            found.append(n)

        def call(function: Callable[[int], None]) -> None:
            function(1)

        for function in (keep, found.append, partial(keep), partial(list.append, found)):
            await run.step(call, function)
            given: Any = lambda function=function: function(1)  # noqa: E731
            await run.step(given)
            await run.step(lambda: function(1))  # noqa: B023
        return found

    assert World(Shape("asks", asks)).run() == ("succeeded", [])


def test_passing_an_asyncio_event_created_by_the_workflow_to_a_step_raises_config_error() -> None:
    async def gives(run: Run) -> bool:
        event = asyncio.Event()
        with pytest.raises(ConfigError, match="return a value from the step"):
            await run.step(lambda one: one.set(), event)
        await run.step(lambda one: one.set(), LASTING)
        return event.is_set()

    LASTING.clear()
    assert World(Shape("gives", gives)).run() == ("succeeded", False)
    assert LASTING.is_set()


LASTING, DATABASE = asyncio.Event(), Locked()


def test_application_database_is_passed_to_a_step_by_reference() -> None:
    async def stores(run: Run) -> None:
        await run.step(lambda database: database.change(), DATABASE)

    DATABASE.found.clear()
    assert World(Shape("stores", stores)).run()[0] == "succeeded"
    assert DATABASE.found == [1]


def test_step_cannot_consume_a_workflow_iterator() -> None:
    async def reads(run: Run) -> Any:
        rows, files = (n for n in range(3)), zip([1, 2], [3, 4], strict=True)
        for step in (lambda: next(rows), partial(next, rows), rows.__next__, lambda: list(files)):
            with pytest.raises(ConfigError, match="pass a list to the step"):
                await run.step(step)
        with pytest.raises(ConfigError, match="pass a list to the step"):
            await run.step(sum, rows)
        # Nobody else can read on in this one.
        return [await run.step(sum, (2 * n for n in range(3))), *rows]

    assert World(Shape("reads", reads)).run() == ("succeeded", [6, 0, 1, 2])


def test_database_row_is_passed_to_a_step_by_reference() -> None:
    async def saves(run: Run) -> int:
        # Such packages keep a state in each row, which leads back to it.
        row = Holder(tenacity.Retrying())
        rows = weakref.WeakSet([row])
        await run.step(lambda one: one.change(), row)
        return len(row.found) * len(rows)

    assert World(Shape("saves", saves)).run() == ("succeeded", 1)


async def test_a_step_may_have_a_parameter_named_function(mesh):
    agent = Agent("press")

    def describe(function: str) -> str:
        return function

    @agent.workflow("publish")
    async def publish(run: Run) -> str:
        return await run.step(describe, function="bind")

    handle = await mesh.start("publish")
    await run_until_idle(mesh, agent)
    assert await handle.result(0) == "bind"
