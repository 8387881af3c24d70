"""Sagas and `finally` blocks in async generators that the workflow does not exhaust."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import cycle
from typing import Any

import pytest

from streammesh.runs.run import Run
from tests.runs.shapes import Shape
from tests.runs.world import World, execute, replayed


async def booked(run: Run) -> AsyncGenerator[int]:
    async with run.saga() as saga:
        for n in range(3):
            await run.call("book", v=n)
            saga.undo("unbook", v=n)
            yield n


async def left(run: Run) -> str:
    async for _ in booked(run):
        break
    return "end"


async def closed(run: Run) -> str:
    async with aclosing(booked(run)) as numbers:
        async for _ in numbers:
            break
    await run.sleep(1)
    return "end"


async def fails(run: Run) -> None:
    async for n in booked(run):
        if n == 1:
            raise ValueError("full")


async def held(run: Run) -> None:
    one, other = booked(run), booked(run)
    await anext(one)
    await anext(other)
    raise ValueError("full")


async def cancelled(run: Run) -> None:
    async for _ in booked(run):
        await run.signal("never")


async def whole(run: Run) -> list[int]:
    return [n async for n in booked(run)]


async def goes_on(run: Run, again: bool = False) -> str:
    if again:
        return "second life"
    async for _ in booked(run):
        run.continue_as_new(again=True)
    return ""


@pytest.mark.parametrize(
    ("function", "undone"),
    [(left, [0]), (closed, [0]), (fails, [1, 0]), (held, [0, 0]), (cancelled, [0]), (whole, []), (goes_on, [])],
)
def test_saga_in_an_unfinished_generator_is_compensated(function: Callable[..., Any], undone: list[int]) -> None:
    world = World(Shape(function.__name__, function, cancel=function is cancelled), ordered=True)
    ended = world.run()
    assert ended[0] == {fails: "failed", held: "failed", cancelled: "cancelled"}.get(function, "succeeded")
    journal = [record for records in (*world.generations, world.journal) for record in records]
    assert [record["payload"]["v"] for record in journal if record.get("name") == "unbook"] == undone
    for seed in range(5):
        # Another order of events, and executions that are lost in the middle.
        shape = Shape(function.__name__, function, cancel=function is cancelled)
        assert World(shape, seed, crash=0.3).run()[0] == ended[0]
    assert replayed(function, world.journal)[:2] == ([], [])


async def leased(run: Run, name: str = "a") -> AsyncGenerator[int]:
    await run.call("open", v=name)
    try:
        yield 1
        yield 2
    finally:
        await asyncio.gather(run.sleep(1), run.call("flush", v=name))
        await run.call("close", v=name)


async def body_fails(run: Run) -> None:
    async for _ in leased(run):
        await run.call("refuse")


async def body_is_cancelled(run: Run) -> None:
    async for _ in leased(run):
        await run.signal("never")


async def returns_inside(run: Run) -> int:
    async for number in leased(run):
        return number
    return 0


async def is_still_closing(run: Run) -> None:
    await returns_inside(run)
    await run.call("echo", v=1)


async def is_garbage(run: Run) -> None:
    """The collector finds the second one in some executions, and not in others."""
    kept = leased(run, "a")
    await anext(kept)
    circle: list[Any] = [leased(run, "b")]
    circle.append(circle)
    await anext(circle[0])
    del circle
    await run.sleep(1)
    if next(COLLECTS):
        gc.collect(0)


async def goes_on_beside_a_reader(run: Run, again: bool = False) -> Any:
    if again:
        return await run.signal("mail")
    reader = asyncio.create_task(run.signal("mail"))
    async for _ in leased(run):
        if reader.done():
            return reader.result()
        run.continue_as_new(again=True)
    return None


COLLECTS = cycle([True, False, False])


@pytest.mark.parametrize(
    ("function", "state", "closed"),
    [
        (body_fails, "failed", "a"),
        (body_is_cancelled, "cancelled", "a"),
        (returns_inside, "succeeded", "a"),
        (is_still_closing, "succeeded", "a"),
        (is_garbage, "succeeded", "ab"),
        (goes_on_beside_a_reader, "succeeded", "a"),
    ],
)
def test_run_closes_its_generators_before_it_ends(function: Callable[..., Any], state: str, closed: str) -> None:
    shape = Shape(function.__name__, function, signals=(("mail", "kept"),), cancel=function is body_is_cancelled)
    for seed in range(10):
        world = World(shape, seed, crash=0.3, ordered=function is body_is_cancelled)
        ended = world.run()
        assert ended[0] == state
        assert function is not goes_on_beside_a_reader or ended[1] == "kept"
        journal = [record for records in (*world.generations, world.journal) for record in records]
        names = [record["payload"]["v"] for record in journal if record.get("name") == "close"]
        assert sorted(names) == [*closed]
        assert replayed(function, world.journal)[:2] == ([], [])


def test_old_journal_without_generator_cleanup_steps_replays_and_adds_no_steps() -> None:
    world = World(Shape("earlier", returns_inside), ordered=True)
    world.run()
    execution = execute(returns_inside, [*world.journal[:3], world.journal[-1]])
    assert (execution.ending(), execution.outbox.records) == (("succeeded", b"1"), [])


def test_run_ends_although_a_finally_block_awaits_a_cancelled_task() -> None:
    async def joins(run: Run) -> int:
        queue: asyncio.Queue[int] = asyncio.Queue()

        async def numbers() -> AsyncGenerator[int]:
            try:
                queue.put_nowait(1)
                yield 1
            finally:
                await queue.join()

        return await anext(numbers())

    said: list[str] = []
    world = World(Shape("joins", joins))
    world.report = lambda text, *_: said.append(text)
    assert world.run() == ("succeeded", 1)
    assert "waits for something that cannot happen" in said[0]


@pytest.mark.parametrize("by", ["new tasks", "a task from before"])
def test_asyncio_tasks_awaited_in_a_finally_block_still_receive_signals_after_continue_as_new(by: str) -> None:
    async def renews(run: Run, again: bool = False) -> bool:
        if again:
            return True
        worker = asyncio.create_task(run.signal("a" if by != "new tasks" else "never"))
        try:
            run.continue_as_new(again=True)
        finally:
            await run.call("flush")
            await (asyncio.gather(run.signal("a"), run.signal("b")) if by == "new tasks" else worker)

    for seed in range(10):
        shape = Shape("renews", renews, signals=(("a", 1), ("b", 2)))
        assert World(shape, seed, crash=0.3).run() == ("succeeded", True)
