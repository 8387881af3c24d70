"""A wait whose date has passed ends after the signals from before the date, and before all others."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from streammesh import Agent, Run
from streammesh.runs.engine.commands import Commands
from streammesh.testing import MeshClock, run_until_idle
from tests.sql.relays import now_ms

WAITS = {
    "sleep": lambda run, date: run.sleep(date - run.now()),
    "sleep_until": lambda run, date: run.sleep_until(date),
    "signal": lambda run, date: run.signal("other", timeout=date - run.now()),
}


def billing(wait):
    agent = Agent("billing")

    @agent.workflow("renew")
    async def renew(run: Run, remind: bool = False) -> bool:
        cancel = asyncio.ensure_future(run.signal("cancel"))
        with suppress(TimeoutError):
            await WAITS[wait](run, run.now() - timedelta(hours=1))
        cancelled = cancel.done()
        if remind:
            await run.step(lambda: "reminded")
        await run.signal("end")
        return cancelled

    return agent


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("ages", [(120, 61), (120, 59), (59, 0), (0, 0)])
async def test_only_a_signal_from_before_the_date_arrives_first(mesh, wait, ages):
    run = await mesh.start("renew", {"remind": True})
    for name, minutes in zip(("end", "cancel"), ages, strict=True):
        await mesh.journal.deliver(run.id, "signal", name, None, written_ms=await now_ms(mesh) - 60_000 * minutes)
    await run_until_idle(mesh, billing(wait), replay_every_step=True)
    assert await run.result(timeout=30) is (ages[1] > 60)


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("remind", [False, True])
@pytest.mark.parametrize("release", ["0.5", "current"])
async def test_a_parked_run_that_is_past_the_wait_keeps_its_outcome(mesh, monkeypatch, wait, remind, release):
    await MeshClock.take(mesh)
    run = await mesh.start("renew", {"remind": remind})
    with monkeypatch.context() as patch:
        if release == "0.5":
            patch.setattr(Commands, "wait_length", lambda self, left: max(0.0, left))
        await run_until_idle(mesh, billing(wait), timers=False)
    for name in ("cancel", "end"):
        await mesh.journal.deliver(run.id, "signal", name, None, written_ms=await now_ms(mesh) - 7200_000)
        await run_until_idle(mesh, billing(wait), timers=False)
    assert await run.result(timeout=30) is False


async def test_signals_from_after_the_date_do_not_keep_a_window_open(mesh):
    agent = Agent("shop")

    @agent.workflow("bids")
    async def bids(run: Run) -> int:
        closes, count = run.now() - timedelta(hours=1), 0
        with suppress(TimeoutError):
            while True:
                count += await run.signal("bid", timeout=closes - run.now())
        return count

    run = await mesh.start("bids")
    for _ in range(10):
        await run.signal("bid", 1)
    await run_until_idle(mesh, agent)
    assert await run.result() == 0
