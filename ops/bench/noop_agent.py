"""The benchmark agent, with no-op handlers that use only the public API."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from streammesh import Agent, Mesh, TaskContext

__all__ = ["ROLES"]


#: The CPU time of a ``toil`` task, in nanoseconds.
TOIL = 200_000


async def serve(
    url: str,
    say: Callable[[Any], None],
    heard: Callable[[], Awaitable[str]],
    *,
    slots: int,
    lease: float = 10.0,
) -> None:
    """Serve four capabilities.

    ``noop`` returns its text, and ``toil`` does so after some CPU work. ``clock`` returns the time at which it ran.
    ``hold`` waits until the parent sends ``release``.
    """
    agent = Agent("bench", slots=slots, lease=lease)
    released = asyncio.Event()

    @agent.capability("noop")
    async def noop(n: str) -> str:
        return n

    @agent.capability("toil")
    async def toil(n: str) -> str:
        end = time.thread_time_ns() + TOIL
        while time.thread_time_ns() < end:
            pass
        return n

    @agent.capability("clock")
    async def clock() -> int:
        return time.monotonic_ns()

    @agent.capability("hold")
    async def hold(ctx: TaskContext) -> list[Any]:
        say(["began", ctx.id, ctx.attempt])
        await released.wait()
        say(["ended", ctx.id, ctx.attempt])
        return [ctx.attempt]

    async with Mesh.connect(url, patience=None, name="bench-agent") as mesh:
        say("ready")
        if await heard() != "go":
            return
        serving = asyncio.create_task(agent.serve(mesh))
        while word := await heard():
            if word == "release":
                released.set()
        # Standard input is closed, so the parent has finished or died.
        agent.stop()
        await serving


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"agent": serve}
