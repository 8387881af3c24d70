"""A task that waits for its next attempt does not count toward a concurrency limit."""

import asyncio

import pytest
import tenacity

from streammesh import Agent, Retry, TaskContext
from streammesh.testing import working

pytestmark = pytest.mark.sharded


@pytest.mark.parametrize("error", [OSError("no route"), Retry(after=3600)], ids=["backoff", "Retry"])
async def test_a_task_frees_its_slot_until_its_retry(mesh, mesh_clock, error):
    agent, failed = Agent("ann"), asyncio.Event()
    agent.limit("api", concurrency=1)

    @agent.capability("ask", limits=["api"], retry=tenacity.Retrying(wait=tenacity.wait_fixed(3600)))
    async def ask(ctx: TaskContext) -> int:
        if not failed.is_set():
            failed.set()
            raise error
        return ctx.attempt

    async with working(mesh, agent):
        first = await mesh.enqueue("ask", key="acme")
        await failed.wait()
        assert await (await mesh.enqueue("ask", key="acme")).result(30) == 1
        assert (await first.record()).state == "delayed"
        await mesh_clock.jump(hours=2)
        assert await first.result(30) == 2
