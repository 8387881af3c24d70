"""A run does not continue as new while an update handler that has started work is running."""

import asyncio

import pytest

from streammesh import Agent, Run, idempotency_key
from streammesh.errors import UpdateFailed
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually
from tests.support.library import reaches, waits_for

pytestmark = pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)

WORK = {
    "task": lambda run, charge: run.call(charge),
    "step": lambda run, charge: run.step(charge),
    "child": lambda run, charge: run.child("pay"),
    "subtask": lambda run, charge: asyncio.gather(run.call(charge)),
}


def billing(charges, *, waits=False):
    agent = Agent("billing", gossip=False)

    @agent.capability("charge")
    async def charge() -> None:
        charges.append(idempotency_key())

    @agent.workflow("pay")
    async def pay(run: Run) -> None:
        await run.call(charge)

    @agent.workflow("wallet")
    async def wallet(run: Run, balance: int | None = None) -> int:
        if balance is not None:
            return balance
        balance, closing = 0, asyncio.Event()

        @run.update("top-up")
        async def top_up() -> int:
            nonlocal balance
            await WORK[run.id](run, charge)
            await run.signal("receipt")
            return (balance := balance + 5)

        @run.update("poll")
        async def poll(works: bool) -> None:
            await (run.call(charge) if works else closing.wait())
            if not works:
                await run.call(charge)

        await run.signal("new month")
        if waits:
            await run.updates_done()
        try:
            return run.continue_as_new(balance=balance)
        finally:
            closing.set()
            await run.sleep(0.001)

    return agent


async def test_the_run_is_stuck_until_its_code_waits_and_then_applies_the_update_once(mesh):
    runs, charges = [await mesh.start("wallet", id=id) for id in WORK], []
    answers = asyncio.gather(*(run.update("top-up", timeout=120) for run in runs))
    async with working(mesh, billing(charges), replay_every_step=True):
        for run in runs:
            await waits_for(run, "new month", "receipt", "update poll")
            await run.signal("new month")
        for run in runs:
            await reaches(run, "stuck")
            error = (await run.head()).fields["error"]
            assert "'top-up'" in error
            assert "await run.updates_done()" in error
            await run.signal("receipt")
    for run in runs:
        await run.resume()
    await run_until_idle(mesh, billing(charges, waits=True), replay_every_step=True)
    assert await answers == [await run.result(0) for run in runs] == [5] * len(WORK)
    assert len(charges) == len(WORK)


async def test_a_handler_that_has_only_waited_fails_and_starts_no_work_during_the_cleanup(mesh):
    async with working(mesh, billing(charges := []), replay_every_step=True):
        run = await mesh.start("wallet")
        # The work of an answered update does not count.
        await run.update("poll", works=True)
        poll = asyncio.create_task(run.update("poll", works=False, id="idle"))
        await eventually(lambda: mesh.store.command("HEXISTS", mesh.keys.run(run.id), "update idle"))
        await run.signal("new month")
        with pytest.raises(UpdateFailed, match="continued as new before it answered"):
            await poll
        assert (await run.result(30), len(charges)) == (0, 1)
