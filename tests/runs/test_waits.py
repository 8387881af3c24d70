"""asyncio's wait functions are deterministic in workflows on every Python version, and unchanged elsewhere."""

from __future__ import annotations

import asyncio
from asyncio import wait, wait_for
from typing import Any

import anyio
import pytest

from streammesh.runs.engine.journal_records import is_told
from streammesh.runs.run import Run
from tests.runs.shapes import Function, Shape
from tests.runs.world import World, commands, replayed

pytestmark = pytest.mark.anyio


async def gathers(run: Run) -> Any:
    """The order of the set that `wait` returns is seen by the commands that follow."""
    groups = []
    for n in range(6):
        groups.append(asyncio.gather(asyncio.sleep(0, n), asyncio.sleep(0, -n)))
        for _ in range(5):
            asyncio.get_running_loop().create_future()
    done, _ = await wait(groups)
    return [[one.result()[0], await run.call("echo", v=one.result()[0])] for one in done]


@pytest.mark.parametrize("seed", range(4))
def test_sets_of_asyncio_tasks_are_iterated_in_a_deterministic_order(seed: int) -> None:
    world = World(Shape("gathers", gathers), seed)
    state, pairs = world.run()
    assert state == "succeeded"
    assert all(one == other for one, other in pairs)
    for _ in range(3):
        ballast = [object() for _ in range(1000)]
        records, starts, ending = replayed(gathers, world.journal)
        assert (records, starts) == ([], [])
        assert ending is not None
        del ballast


async def waits_for_foreign_futures(run: Run) -> Any:
    futures: list[asyncio.Future[int]] = [asyncio.Future() for _ in range(3)]
    for future in futures:
        future.set_result(1)
    await asyncio.wait(futures)


async def waits_for_foreign_tasks(run: Run) -> Any:
    loop = asyncio.get_running_loop()
    await asyncio.wait([asyncio.Task(asyncio.sleep(0), loop=loop) for _ in range(2)])


async def waits_for_one(run: Run) -> Any:
    future: asyncio.Future[int] = asyncio.Future()
    future.set_result(1)
    done, _ = await asyncio.wait([future])
    return len(done)


def test_waiting_on_an_unordered_set_fails_the_run_with_a_hint() -> None:
    for function in (waits_for_foreign_futures, waits_for_foreign_tasks):
        state, text = World(Shape("foreign", function)).run()
        assert state == "failed"
        assert "asyncio.create_task" in text
    assert World(Shape("one", waits_for_one)).run() == ("succeeded", 1)


async def races_for_a_lock(run: Run) -> Any:
    """With a task of its own for the timed one, the other would be first."""
    one, log = asyncio.Lock(), list[Any]()

    async def work(n: int, timed: bool) -> None:
        await (wait_for(one.acquire(), 600) if timed else one.acquire())
        try:
            log.append(await run.call("echo", v=n))
        finally:
            one.release()

    await asyncio.gather(work(0, True), work(1, False))
    return log


def test_wait_for_does_not_add_an_event_loop_iteration() -> None:
    assert World(Shape("lock", races_for_a_lock), ordered=True).run() == ("succeeded", [0, 1])


async def waited(run: Run | None) -> Any:
    """Each way in which `wait_for` ends."""
    log: list[Any] = []

    async def works(n: float, value: Any) -> Any:
        await asyncio.sleep(n)
        return value

    async def fails() -> None:
        raise ValueError("no")

    async def stubborn() -> str:
        try:
            await asyncio.sleep(50)
        except asyncio.CancelledError:
            return "stubborn"
        return "late"

    for what, timeout in (
        (works(0, 1), 5),
        (works(0, 2), None),
        (works(50, 3), 0.01),
        (works(0, 4), 0),
        (fails(), 5),
        (stubborn(), 0.01),
        (asyncio.ensure_future(works(0, 5)), 5),
    ):
        try:
            log.append(await asyncio.wait_for(what, timeout))
        except (TimeoutError, ValueError) as error:
            log.append(type(error).__name__)
    return log


async def test_wait_for_has_the_same_outcomes_as_in_asyncio() -> None:
    state, log = World(Shape("waited", waited), ordered=True).run()
    assert state == "succeeded"
    assert log == [1, 2, "TimeoutError", "TimeoutError", "ValueError", "stubborn", 5]
    assert await waited(None) == log


async def test_asyncio_wait_functions_are_unchanged_outside_runs() -> None:
    group = asyncio.gather(asyncio.sleep(0, 1), asyncio.sleep(0, 2))
    assert type(group).__module__ == "asyncio.tasks"
    assert list(await group) == [1, 2]
    foreign: list[asyncio.Future[int]] = [asyncio.Future() for _ in range(3)]
    for future in foreign:
        future.set_result(1)
    done, _ = await asyncio.wait(foreign)
    assert len(done) == 3
    assert await wait_for(asyncio.sleep(0, 3), 30) == 3


# -- sagas in several tasks


def trip(ending: str) -> Function:
    """Three bookings at once, each in its saga, with one, two and three steps to undo."""

    async def part(run: Run, number: int) -> None:
        async with run.saga() as saga:
            await run.call("echo", v=number)
            for step in range(number + 1):
                saga.undo("echo", v=10 * (number + 1) + step)
            if number == 0 and ending == "fails":
                raise OSError("no room left")
            await run.signal("never")

    async def trip(run: Run) -> str:
        parts = [asyncio.ensure_future(part(run, number)) for number in range(3)]
        if ending in ("fails", "cancelled"):
            await asyncio.gather(*parts)
        await run.sleep(60)
        if ending == "raises":
            raise ValueError("mine")
        return "returned"

    return trip


@pytest.mark.parametrize(
    ("ending", "state"),
    [("fails", "failed"), ("returns", "succeeded"), ("raises", "failed"), ("cancelled", "cancelled")],
)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("crash", [0.0, 0.5])
def test_run_ends_only_after_all_its_sagas_are_compensated(ending: str, state: str, seed: int, crash: float) -> None:
    world = World(Shape("trip", trip(ending), cancel=ending == "cancelled"), seed, crash=crash)
    assert world.run()[0] == state
    told = [record.get("of") for record in world.journal if is_told(record)]
    calls = [record for record in commands(world.journal) if record["what"] == "call"]
    undos = [record for record in calls if record["payload"]["v"] >= 10]
    assert {record["path"] for record in undos} <= set(told), "an undo was cut off"
    ended = min([record["after"] for record in undos], default=0)
    for call in calls:
        number = call["payload"]["v"]
        if number < 10:
            mine = [one["payload"]["v"] for one in undos if one["payload"]["v"] // 10 == number + 1]
            assert mine in ([], [10 * (number + 1) + step for step in reversed(range(number + 1))])
            assert mine or call["path"] not in told[:ended]


def test_cleanup_can_await_inside_a_cancelled_anyio_scope() -> None:
    async def late(run: Run) -> str:
        async def work() -> None:
            try:
                await run.signal("never")
            finally:
                await run.call("tidy")

        try:
            with anyio.fail_after(1):
                async with asyncio.TaskGroup() as group:
                    group.create_task(work())
        except TimeoutError:
            return "tidied"
        return "in time"

    assert World(Shape("late", late)).run() == ("succeeded", "tidied")


def test_run_with_many_cancelled_anyio_scopes_finishes() -> None:
    async def many(run: Run) -> int:
        async def one(n: int) -> int:
            with anyio.move_on_after(0):
                await run.signal(f"never-{n}")
            return 1

        return sum(await asyncio.gather(*map(one, range(600))))

    assert World(Shape("many", many)).run() == ("succeeded", 600)


def test_continue_as_new_does_not_interrupt_compensations() -> None:
    async def again(run: Run, round: int = 0) -> str:
        async def fails() -> None:
            async with run.saga() as saga:
                saga.undo("echo", v=1)
                saga.undo("echo", v=2)
                raise OSError("no room left")

        if round:
            return "went on"
        left = asyncio.ensure_future(fails())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not left.done()
        return run.continue_as_new(round=1)

    world = World(Shape("again", again))
    assert world.run() == ("succeeded", "went on")
    assert [record["payload"]["v"] for record in commands(world.generations[0]) if record["what"] == "call"] == [2, 1]
