"""Runs agents in the background of a test. An error that stops an agent is raised in the test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from streammesh import Agent, Mesh
from streammesh.errors import UnknownAgent
from tests.support.eventually import eventually

#: The `serve` fixture: starts an agent and returns its ID when it is ready.
Serve = Callable[[Agent], Awaitable[str]]


@asynccontextmanager
async def serving(mesh: Mesh, *agents: Agent) -> AsyncIterator[None]:
    """Start the agents, and drain them when the block exits."""
    tasks = [asyncio.create_task(agent.serve(mesh)) for agent in agents]
    try:
        yield
    finally:
        for agent in agents:
            agent.stop()
        await asyncio.gather(*tasks)


async def seen_ready(mesh: Mesh, agent: Agent) -> str:
    """Return the agent's ID once the registry shows it as ready. It receives no requests before that."""

    async def ready() -> str:
        id = agent.serving.id if agent.serving else ""
        return id if any(peer.id == id and peer.state == "ready" for peer in await mesh.agents()) else ""

    return await eventually(ready, what=f"{agent.name} is ready")


@asynccontextmanager
async def gated(mesh: Mesh, agent: Agent, gate: asyncio.Event) -> AsyncIterator[None]:
    """Like `serving`, but set ``gate`` before the drain, so that handlers that wait for it can finish."""
    async with serving(mesh, agent):
        try:
            yield
        finally:
            gate.set()


@asynccontextmanager
async def at_work(mesh: Mesh, *agents: Agent) -> AsyncIterator[None]:
    """Like `serving`, but wait until each agent has completed its first sweep."""
    async with serving(mesh, *agents):
        await eventually(lambda: all(agent.serving and agent.serving.parts.counters.sweeps for agent in agents))
        yield


async def pause(mesh: Mesh, agent: Agent, *capabilities: str) -> None:
    """Pause capabilities, and let the agent know at once. `Mesh.pause` returns before the news arrives."""
    for capability in capabilities:
        await mesh.pause(capability)
    await agent.serving.parts.offered.pauses.refresh()


async def evict(mesh: Mesh, name: str) -> None:
    """Declare the killed agents with this name dead, instead of waiting for their leases to expire."""
    for peer in await mesh.agents():
        if peer.name == name:
            # Another agent may have noticed the missing connections first.
            with suppress(UnknownAgent):
                await mesh.registry.evict(peer.id)
