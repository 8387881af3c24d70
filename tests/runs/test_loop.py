"""A run's event loop and the loop that drives it do not see each other's tasks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import sys
import time
import uuid
from collections.abc import AsyncGenerator, Callable
from contextvars import ContextVar, copy_context
from typing import Any

import pytest

from streammesh.runs.engine.cpython.event_loop import SLICE_S
from streammesh.runs.engine.execution import Execution
from streammesh.runs.engine.lifecycle import ContinueAsNew, asked_again
from streammesh.runs.run import Run
from streammesh.wire.keys import Keys
from tests.runs.shapes import SHAPES, Shape
from tests.runs.world import World, collect_what_others_left, execute, replayed

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def nothing_of_others() -> None:
    collect_what_others_left()


async def test_agent_asyncio_task_is_not_the_current_task_while_workflow_code_runs() -> None:
    """A thread has one current task: from Python 3.14 on no other can be entered meanwhile, so a workflow would not
    move at all.
    """
    outer, mine = asyncio.get_running_loop(), asyncio.current_task()
    seen: list[Any] = []

    async def looks(run: Run) -> str:
        seen.append((asyncio.current_task(outer), asyncio.get_running_loop() is not outer, asyncio.current_task()))
        await run.call("echo", v=1)
        return "moved"

    world = World(Shape("looks", looks))
    assert world.run() == ("succeeded", "moved")
    assert [(driver, other) for driver, other, _ in seen] == [(None, True)]
    assert seen[0][2] is not None
    assert asyncio.current_task() is mine
    await asyncio.sleep(0)
    assert asyncio.current_task() is mine


async def test_every_sample_workflow_can_execute_inside_a_running_asyncio_task() -> None:
    mine = asyncio.current_task()
    for shape in SHAPES.values():
        assert World(shape, 1).run()[0] in ("succeeded", "cancelled")
        assert asyncio.current_task() is mine


async def test_agent_asyncio_task_is_the_current_task_again_after_a_workflow_fails() -> None:
    mine = asyncio.current_task()

    async def broken(run: Run) -> None:
        raise SystemExit(3)

    execution = execute(broken, World(Shape("broken", broken)).journal)
    assert execution.ending()[0] == "failed"
    execution.close()
    assert asyncio.current_task() is mine


async def test_asyncio_task_in_a_workflow_uses_the_contextvars_context_passed_to_it() -> None:
    name = ContextVar("name", default="")

    async def sets(run: Run) -> list[str]:
        async def named(one: str) -> None:
            name.set(one)
            await run.call("echo", v=1)

        context = copy_context()
        await asyncio.create_task(named("ada"), context=context)
        async with asyncio.TaskGroup() as group:
            group.create_task(named("bob"))
        return [context.run(name.get), name.get()]

    assert World(Shape("sets", sets)).run() == ("succeeded", ["ada", ""])


# -- whatever a workflow raises is its own


async def exits_in_a_callback(run: Run) -> str:
    asyncio.get_running_loop().call_soon(sys.exit, 3)
    await run.call("echo", v=1)
    return "went on"


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, GeneratorExit, BaseException, MemoryError])
def test_any_base_exception_fails_the_run(error: type[BaseException]) -> None:
    async def raises(run: Run) -> None:
        await run.call("echo", v=1)
        raise error("mine")

    async def in_a_task(run: Run) -> None:
        await asyncio.ensure_future(raises(run))

    for function in (raises, in_a_task):
        assert World(Shape("raises", function)).run() == ("failed", f"{error.__name__}: mine")


@pytest.mark.parametrize("undo", [False, True])
def test_deeply_nested_exception_group_fails_the_run_with_its_cause(undo: bool) -> None:
    async def wraps(run: Run) -> None:
        error: Exception = ValueError("the cause")
        for _ in range(5_000):
            error = ExceptionGroup("again", [error])
        async with run.saga() if undo else contextlib.nullcontext():
            raise error

    state, why = World(Shape("wraps", wraps)).run()
    assert state == "failed"
    assert "ValueError: the cause" in why


def test_continue_as_new_is_recognized_inside_deeply_nested_exception_groups() -> None:
    wish = ContinueAsNew({})
    error: BaseException = wish
    for _ in range(5_000):
        error = BaseExceptionGroup("again", [error, ContinueAsNew({})])
    assert asked_again(error) is wish
    assert asked_again(BaseExceptionGroup("failed as well", [error, ValueError()])) is None


def test_system_exit_in_a_callback_is_reported_and_the_run_continues() -> None:
    said: list[tuple[str, BaseException | None]] = []
    journal = World(Shape("exits", exits_in_a_callback)).journal
    execution = execute(exits_in_a_callback, journal, report=lambda *what: said.append(what[:2]))
    [(text, error)] = said
    assert (text, type(error)) == ("Exception in a callback", SystemExit)
    assert [start["path"] for start in execution.outbox.records] == ["echo.0"]


# -- errors that nobody awaits


async def fails_aside(run: Run) -> str:
    async def aside() -> None:
        raise ValueError("in the background")

    asyncio.create_task(aside())  # noqa: RUF006
    await run.call("echo", v=1)
    kept = asyncio.create_task(aside())
    await run.sleep(10)
    with contextlib.suppress(ValueError):
        await kept
    return "ended"


def test_unretrieved_asyncio_task_error_is_logged_once_and_not_again_in_a_replay() -> None:
    said: list[tuple[str, BaseException | None]] = []
    world = World(Shape("fails", fails_aside), ordered=True)
    world.report = lambda *what: said.append(what[:2])
    assert world.run() == ("succeeded", "ended")
    [(text, error)] = said
    assert text == "RunTask exception was never retrieved [r1/0]"
    assert isinstance(error, ValueError)
    assert error.__traceback__ is not None
    for length in range(2, len(world.journal)):
        execute(fails_aside, world.journal[:length], report=lambda *what: said.append(what[:2])).close()
    assert len(said) == 1


# -- what an ended run leaves behind


def test_unfinished_asyncio_tasks_run_their_finally_blocks_on_the_workflow_loop_when_the_run_ends() -> None:
    seen: list[Any] = []

    async def leaves(run: Run) -> str:
        async def pump() -> None:
            kept = numbers()
            await anext(kept)
            try:
                await run.signal("x")
            finally:
                seen.append(asyncio.get_running_loop())
                try:
                    async with asyncio.timeout(5):
                        await run.call("clean")
                finally:
                    seen.append("to its end")

        async def numbers() -> AsyncGenerator[int]:
            try:
                yield 1
                yield 2
            finally:
                seen.append("generator")
                await run.call("clean")
                seen.append("never")

        asyncio.create_task(pump())  # noqa: RUF006
        await run.call("echo", v=1)
        return "ended"

    world = World(Shape("leaves", leaves))
    assert world.run() == ("succeeded", "ended")
    assert [one if isinstance(one, str) else type(one).__name__ for one in seen] == [
        "RunLoop",
        "to its end",
        "generator",
    ]
    assert [record["path"] for record in world.journal if "path" in record] == ["echo.0"]
    gc.collect()
    assert len(seen) == 3


async def leaves_generators(run: Run) -> Any:
    log: list[Any] = []

    async def pages(name: str) -> AsyncGenerator[Any]:
        try:
            for n in range(5):
                yield await run.call("echo", v=n)
        finally:
            log.append(name)
            log.append(await run.call("echo", v=f"{name} closed"))

    async for page in pages("broken off"):
        if page == 1:
            break
    closed = pages("closed")
    log.append(await anext(closed))
    await closed.aclose()
    while len(log) < 5:
        await run.sleep(1)
    return log


@pytest.mark.parametrize("seed", range(6))
def test_unfinished_async_generator_in_a_workflow_is_closed_and_the_run_replays(seed: int) -> None:
    world = World(Shape("leaves_generators", leaves_generators), seed)
    state, log = world.run()
    assert state == "succeeded"
    assert sorted(map(str, log)) == ["0", "broken off", "broken off closed", "closed", "closed closed"]
    for length in range(1, len(world.journal)):
        replayed(leaves_generators, world.journal[:length])
    _, _, ending = replayed(leaves_generators, world.journal)
    assert ending is not None
    assert json.loads(ending[1]) == log


class Foreign:
    """Garbage of somebody else, that does something when it is collected."""

    def __init__(self, deed: Callable[[], object]) -> None:
        self.deed, self.me = deed, self

    def __del__(self) -> None:
        self.deed()


def test_finalizers_during_an_activation_cannot_affect_the_run() -> None:
    seen: list[Any] = []

    async def collects(run: Run) -> Any:
        def deed() -> None:
            seen.append(asyncio._get_running_loop())
            for touch in (run.uuid, run.now, lambda: run.patched("x"), asyncio.get_running_loop):
                try:
                    touch()
                except RuntimeError as error:
                    seen.append(str(error))

        Foreign(deed)
        gc.collect()
        mine = asyncio.current_task()
        await run.call("echo", v=1)
        assert asyncio.current_task() is mine
        return [str(run.uuid()), asyncio.get_running_loop() is not None]

    state, value = World(Shape("collects", collects)).run()
    assert (state, value[1]) == ("succeeded", True)
    assert value[0] == str(uuid.uuid5(uuid.NAMESPACE_URL, "streammesh:r1:uuid.0"))
    assert [seen[0], seen[-1]] == [None, "no running event loop"]
    assert len([one for one in seen if "only workflow code may use the Run" in str(one)]) == 3


def test_unreferenced_asyncio_task_in_a_workflow_is_not_garbage_collected() -> None:
    async def forgets(run: Run) -> Any:
        log: list[Any] = []

        async def waits() -> None:
            here = asyncio.Event()
            try:
                await here.wait()
            finally:
                log.append("ended")

        asyncio.create_task(waits())  # noqa: RUF006
        await run.call("echo", v=1)
        gc.collect()
        return log

    assert World(Shape("forgets", forgets)).run() == ("succeeded", [])


def test_replay_yields_between_cpu_heavy_steps() -> None:
    async def computes(run: Run) -> None:
        for _ in range(5):
            await run.call("echo")
            until = time.monotonic() + 2 * SLICE_S
            while time.monotonic() < until:
                pass

    world = World(Shape("computes", computes))
    world.run()
    execution = Execution("r1", lambda execution, _: computes(Run(execution, Keys("t"))))
    assert {execution.cursor.consumed for _ in execution.replaying(world.journal, True)} >= {1, 2, 3, 4}


def test_unretrieved_future_error_is_reported_even_if_the_future_is_freed_after_the_run_is_unloaded() -> None:
    kept: list[asyncio.Future[None]] = []

    async def keeps(run: Run) -> None:
        kept.append(asyncio.get_running_loop().create_future())
        kept[0].set_exception(ValueError("late"))

    said: list[str] = []
    execute(keeps, World(Shape("keeps", keeps)).journal, report=lambda _, error, __: said.append(str(error))).close()
    assert said == []
    kept.clear()
    assert said == ["late"]
