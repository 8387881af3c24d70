"""`run_until_idle`: the time of a run passes when nothing else is at work."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import ConfigError
from streammesh.testing import run_until_idle, until_idle

pytestmark = pytest.mark.anyio


async def test_a_minute_does_not_pass_while_a_call_takes_a_moment(mesh: Mesh) -> None:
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
    assert await run.result(1) == "printed"


async def test_it_passes_for_a_handler_that_waits_for_it(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(until_idle, "STALL_TIMEOUT_S", 0.1)
    agent = Agent("library")

    @agent.workflow("night")
    async def night(run: Run) -> str:
        await run.sleep(3600)
        return "morning"

    @agent.capability("wake")
    async def wake() -> str:
        async with Mesh.connect(mesh.url, namespace=mesh.namespace) as own:
            said: str = await (await own.start("night")).result(20)
            return said

    task = await mesh.enqueue("wake")
    await run_until_idle(mesh, agent)
    assert await task.result(1) == "morning"


async def test_a_test_that_takes_the_agents_sleep_away_is_told(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else they would spin for ever, and no timeout could come."""
    agent = Agent("library")
    agent.capability("print")(lambda: 1)
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    with pytest.raises(ConfigError, match=r"asyncio\.sleep is replaced"):
        await run_until_idle(mesh, agent)
