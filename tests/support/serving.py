"""Agents that serve a mesh while a test goes on; an error that ends one of them is raised in the test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from streammesh import Agent, Mesh
from tests.support.eventually import eventually

#: The `serve` fixture: starts an agent and returns its ID when it is ready.
Serve = Callable[[Agent], Awaitable[str]]


@asynccontextmanager
async def serving(mesh: Mesh, *agents: Agent) -> AsyncIterator[None]:
    """They begin to serve, and are drained in the end."""
    tasks = [asyncio.create_task(agent.serve(mesh)) for agent in agents]
    try:
        yield
    finally:
        for agent in agents:
            agent.stop()
        await asyncio.gather(*tasks)


async def seen_ready(mesh: Mesh, agent: Agent) -> str:
    """The id of ``agent``, once others see that it is ready: before, nobody asks it anything."""

    async def ready() -> str:
        id = agent.serving.id if agent.serving else ""
        return id if any(one.id == id and one.state == "ready" for one in await mesh.agents()) else ""

    return await eventually(ready, what=f"{agent.name} is ready")


@asynccontextmanager
async def gated(mesh: Mesh, agent: Agent, gate: asyncio.Event) -> AsyncIterator[None]:
    """The same for an agent whose work waits at a gate, which is open in the end."""
    async with serving(mesh, agent):
        try:
            yield
        finally:
            gate.set()


@asynccontextmanager
async def at_work(mesh: Mesh, *agents: Agent) -> AsyncIterator[None]:
    """As `serving`, and each of them has swept once."""
    async with serving(mesh, *agents):
        await eventually(lambda: all(agent.serving and agent.serving.parts.counters.sweeps for agent in agents))
        yield
