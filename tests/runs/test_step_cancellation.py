"""A cancelled step is notified immediately, not at the next heartbeat."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def test_task_of_a_cancelled_run_is_stopped_immediately(mesh: Mesh, serve: Serve) -> None:
    agent, stopped, begun = Agent("bank", lease=3600.0), asyncio.Event(), asyncio.Event()

    @agent.capability("charge")
    async def charge() -> None:
        begun.set()
        try:
            await asyncio.sleep(600)
        finally:
            stopped.set()

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await run.call(charge)

    await serve(agent)
    run = await mesh.start(order)
    await begun.wait()
    await run.cancel()
    # A heartbeat would also stop the task, but the next one is 15 minutes away.
    await eventually(stopped.is_set)
