"""A duration starts when the workflow requests it, however long the run was queued. An absolute time is fixed."""

from __future__ import annotations

import asyncio
import math
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import MeshClock
from tests.runs.shapes import Shape
from tests.runs.world import BEGAN, World, execute
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


async def waits(run: Run) -> Any:
    async with asyncio.timeout(60):
        await asyncio.gather(run.sleep(5), run.signal("go"))
    await run.sleep_until(datetime.fromtimestamp(BEGAN + 90, UTC))


def timers(later: float, *, signal: bool = False) -> list[tuple[Any, ...]]:
    """The timers that the code asks for when an agent begins ``later`` seconds after the start of the run."""
    world = World(Shape("waits", waits))
    world.now += later
    told = [{"what": "signal", "name": "go", "payload": 1, "at": world.at()}] if signal else []
    execution = execute(waits, [*world.journal, *told])
    asked = [effect.args for effect in execution.outbox.effects if effect.verb == "timer"]
    execution.close()
    return asked


def test_infinite_timeout_creates_no_timer() -> None:
    async def endless(run: Run) -> str:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep_forever)
            await asyncio.wait_for(run.sleep(5), math.inf)
            group.cancel_scope.cancel()
        return "over"

    world = World(Shape("endless", endless))
    assert world.run() == ("succeeded", "over")
    assert [record["path"] for record in world.journal if record["what"] == "timer"] == ["timer.0"]


def test_delay_before_the_journal_write_does_not_shorten_a_timer() -> None:
    began = int(BEGAN * 1000)
    # Only the timeout has a third argument, the number of the first asyncio task that its block can create.
    assert timers(0) == [(began + 60_001, 60_001, 0), (began + 5_001, 5_001)]
    assert timers(8, signal=True) == timers(0)


def test_sleep_until_creates_a_timer_with_an_absolute_due_time() -> None:
    async def until(run: Run) -> None:
        await run.sleep_until(datetime.fromtimestamp(BEGAN, UTC))
        await run.sleep_until(datetime.fromtimestamp(BEGAN + 90, UTC))

    world = World(Shape("until", until))
    execution = execute(until, world.journal)
    assert [effect.args for effect in execution.outbox.effects] == [(int(BEGAN * 1000) + 90_001, "")]
    execution.close()
    assert world.run() == ("succeeded", None)


async def test_time_in_the_queue_does_not_shorten_a_timer(url: str, namespace: str) -> None:
    agent = Agent("late")

    @agent.workflow("order")
    async def order(run: Run, until: str) -> bool:
        async with asyncio.timeout(600):
            await run.signal("confirmed")
            await run.sleep(0.3)
        begun = run.now()
        await run.sleep(0.4)
        slept = (run.now() - begun).total_seconds()
        # If the time in the queue were added to this date, the run would sleep for an hour.
        await run.sleep_until(datetime.fromisoformat(until))
        return slept >= 0.4

    async with Mesh.connect(url, namespace=namespace) as mesh:
        clock = await MeshClock.take(mesh)
        run = await mesh.start("order", until=(await clock.now() + timedelta(hours=1, seconds=1)).isoformat())
        await run.signal("confirmed")
        await clock.jump(hours=1)
        working = asyncio.create_task(agent.serve(mesh))
        assert await run.result(30) is True
        agent.stop()
        await working


async def test_short_timer_fires_without_waiting_for_periodic_maintenance(url: str, namespace: str) -> None:
    """Else each of them would take a second."""
    agent = Agent("punctual")

    @agent.workflow("naps")
    async def naps(run: Run) -> None:
        for _ in range(20):
            await run.sleep(0.01)

    async with Mesh.connect(url, namespace=namespace) as mesh:
        working = asyncio.create_task(agent.serve(mesh))
        await eventually(lambda: agent.serving and agent.serving.parts.counters.sweeps)
        assert agent.serving
        before = agent.serving.parts.counters.sweeps
        await (await mesh.start("naps")).result(60)
        assert agent.serving.parts.counters.sweeps - before < 10
        agent.stop()
        await working
