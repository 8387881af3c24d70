"""`run_until_idle` advances time only when no other work is in progress."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from streammesh import Agent, Mesh, Run, TaskContext
from streammesh.errors import ConfigError
from streammesh.testing import run_until_idle, sync_working, until_idle

pytestmark = pytest.mark.anyio


async def test_workflow_timeout_does_not_fire_early_while_a_short_task_is_running(mesh: Mesh) -> None:
    agent = Agent("library")

    @agent.capability("print")
    async def press() -> str:
        await asyncio.sleep(0.3)
        return "printed"

    @agent.workflow("book")
    async def book(run: Run) -> str:
        async with asyncio.timeout(60):
            done: str = await run.call("print")
        await run.sleep(3600)
        return done

    run = await mesh.start("book")
    await run_until_idle(mesh, agent)
    assert await run.result(30) == "printed"


async def test_time_advances_if_a_handler_is_blocked_waiting_for_a_sleeping_run(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(until_idle, "STALL_TIMEOUT_S", 0.1)
    agent = Agent("library")

    @agent.workflow("night")
    async def night(run: Run) -> str:
        await run.sleep(3600)
        return "morning"

    @agent.capability("wake")
    async def wake() -> str:
        async with Mesh.connect(mesh.url, namespace=mesh.namespace) as own:
            said: str = await (await own.start("night")).result(30)
            return said

    task = await mesh.enqueue("wake")
    await run_until_idle(mesh, agent)
    assert await task.result(30) == "morning"


async def test_patched_asyncio_sleep_raises_config_error(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else they would spin for ever, and no timeout could come."""
    agent = Agent("library")
    agent.capability("print")(lambda: 1)
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    with pytest.raises(ConfigError, match=r"asyncio\.sleep is replaced"):
        await run_until_idle(mesh, agent)


def test_an_async_handler_can_enqueue_many_under_sync_working(sync_mesh) -> None:
    agent = Agent("fan", grace=0)

    @agent.capability("leaf")
    async def leaf(n: int) -> int:
        return n

    @agent.capability("fan")
    async def fan(ctx: TaskContext) -> list[int]:
        return await ctx.mesh.results(await ctx.mesh.enqueue_many("leaf", ({"n": n} for n in range(3))))

    with sync_working(sync_mesh, agent):
        assert sync_mesh.call("fan", timeout=30) == [0, 1, 2]
