"""A cancelled step is notified immediately, not at the next heartbeat."""

from __future__ import annotations

import asyncio
import time

import pytest

from streammesh import Agent, Mesh, Run
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def test_task_of_a_cancelled_run_is_stopped_immediately(mesh: Mesh, serve: Serve) -> None:
    agent, stopped, begun = Agent("bank", lease=60.0), list[float](), asyncio.Event()

    @agent.capability("charge")
    async def charge() -> None:
        begun.set()
        try:
            await asyncio.sleep(30)
        finally:
            stopped.append(time.monotonic())

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.call(charge)

    await serve(agent)
    run = await mesh.start(order)
    await begun.wait()
    before = time.monotonic()
    await run.cancel()
    # A beat comes each 15 s.
    await eventually(lambda: stopped, timeout=5)
    assert stopped[0] - before < 5
