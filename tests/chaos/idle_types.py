"""Gives a chaos agent as many task types as a large application has, so that most of its streams are quiet."""

from __future__ import annotations

from streammesh import Agent
from streammesh.agent.claiming import quiet_streams


def declare_idle_types(agent: Agent) -> None:
    # Streams change between quiet and active several times in a short run.
    quiet_streams.ACTIVE_FOR_S = quiet_streams.WATCH_S = 0.5

    async def idle() -> None: ...

    for number in range(100):
        agent.capability(f"idle-{number}")(idle)
