"""A run gets its step's result even if the reply that carried the result was lost."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.store.scripts import load_script
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.serving import serving


async def forever() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize("retention", [3600, 0.001])
async def test_active_run_receives_a_task_result_even_if_the_redis_reply_to_the_settle_script_is_lost(
    server, namespace, retention
):
    agent = Agent("shop")

    @agent.capability("price", retention=retention)
    async def price(cut: bool) -> int:
        line.lose_reply_to(load_script("task_settle").digest, times=cut)
        return 7

    @agent.workflow("order")
    async def order(run: Run) -> int:
        # Parking would read the journal, and so hide a lost notification.
        step = asyncio.create_task(run.step(forever))
        total = await run.call("price", cut=False) + await run.call("price", cut=True)
        step.cancel()
        return total

    async with Line(server.port) as line, Mesh.connect(line.url, namespace=namespace) as mesh, serving(mesh, agent):
        assert await (await mesh.start("order")).result(30) == 14
        await eventually(lambda: line.cuts == 1)
