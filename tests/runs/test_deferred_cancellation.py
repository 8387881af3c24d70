"""Redis writes and compensations defer a cancellation. It is still delivered if the task awaits nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RunCancelled
from streammesh.testing.replay import assert_replays
from tests.support.eventually import eventually
from tests.support.library import cancel_after_a_lost_claim
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

Work = Callable[[], Awaitable[object]]


async def writes(run: Run) -> None:
    await run.redis(("SET", run.key("row"), 1, "EX", 60))


async def undoes(run: Run) -> None:
    with suppress(KeyError):
        async with run.saga() as saga:
            saga.undo(lambda: run.step(int))
            raise KeyError


async def itself(work: Work) -> None:
    await work()


async def in_a_task(work: Work) -> None:
    await asyncio.ensure_future(work())


async def in_a_task_of_a_task(work: Work) -> None:
    await asyncio.create_task(in_a_task(work))


async def in_a_gather(work: Work) -> None:
    await asyncio.gather(work(), work(), return_exceptions=True)


async def in_a_group(work: Work) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(itself(work))


@pytest.mark.leaves_work
@pytest.mark.parametrize("as_new", [False, True])
@pytest.mark.parametrize("where", [itself, in_a_task, in_a_task_of_a_task, in_a_gather, in_a_group])
@pytest.mark.parametrize("work", [writes, undoes])
async def test_run_cancellation_is_not_lost_during_a_redis_write_or_compensation(
    mesh: Mesh,
    serve: Serve,
    work: Callable[[Run], Awaitable[None]],
    where: Callable[[Work], Awaitable[None]],
    as_new: bool,
) -> None:
    agent, rounds = Agent("till"), list[None]()

    @agent.workflow("endless")
    async def endless(run: Run) -> None:
        while True:
            await where(lambda: work(run))
            rounds.append(None)
            if as_new:
                run.continue_as_new()

    # It is in the journal behind the start: the first thing that the workflow waits for gets it.
    run = await mesh.start("endless")
    await cancel_after_a_lost_claim(mesh, run, "ada")
    await serve(agent)

    async def over() -> bool:
        return len(rounds) > 5 or (await run.head()).state == "cancelled"

    await eventually(over)
    with pytest.raises(RunCancelled, match="cancelled by ada"):
        await run.result(0)
    if not as_new:
        assert_replays(endless, await run.history(), id=run.id)


@pytest.mark.leaves_work
async def test_awaiting_a_cancelled_redis_write_does_not_abort_the_finally_block_of_a_cancelled_run(
    mesh: Mesh, serve: Serve
) -> None:
    agent, cleaned = Agent("till"), list[int]()

    @agent.workflow("tidy")
    async def tidy(run: Run) -> None:
        writing = asyncio.create_task(writes(run))
        try:
            await run.signal("never")
        finally:
            writing.cancel()
            await writing
            cleaned.append(await run.step(int))

    run = await mesh.start("tidy")
    await cancel_after_a_lost_claim(mesh, run)
    await serve(agent)
    with pytest.raises(RunCancelled):
        await run.result(10)
    assert cleaned == [0]


async def test_run_is_cancelled_even_if_a_task_group_member_calls_continue_as_new_in_finally(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("till")

    @agent.workflow("rounds")
    async def rounds(run: Run, round: int = 0) -> None:
        async def once() -> None:
            try:
                await run.sleep(0.01)
            finally:
                if round < 5:
                    run.continue_as_new(round=round + 1)

        async with asyncio.TaskGroup() as group:
            group.create_task(once())

    run = await mesh.start("rounds")
    await cancel_after_a_lost_claim(mesh, run)
    await serve(agent)
    with pytest.raises(RunCancelled):
        await run.result(10)
