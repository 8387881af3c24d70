"""The benchmark clients. They enqueue or call through the public API, and report the timings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from ops.bench.load import one_at_a_time, payloads
from streammesh import Mesh

__all__ = ["ROLES"]

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]


async def enqueue(url: str, say: Say, heard: Heard, *, count: int) -> None:
    """Report the tasks enqueued per second, one at a time."""
    async with Mesh.connect(url) as mesh:
        await mesh.enqueue("warm-up", n="")
        say("ready")
        await heard()
        began = time.perf_counter()
        for payload in payloads(count):
            await mesh.enqueue("noop", n=payload["n"])
        say(count / (time.perf_counter() - began))


async def call(url: str, say: Say, heard: Heard, *, count: int) -> None:
    """Report the milliseconds from call to result, for one call at a time."""
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()

        async def once() -> None:
            await mesh.call("clock", {}, timeout=10)

        say(await one_at_a_time(once, count))


async def fill(url: str, count: int, capability: str = "noop") -> None:
    """Enqueue a backlog."""
    async with Mesh.connect(url, name="bench-fill") as mesh:
        await mesh.enqueue_many(capability, payloads(count))


async def hold(url: str, count: int) -> list[str]:
    """Enqueue tasks that hold their slot until they are released, and return their IDs."""
    async with Mesh.connect(url, name="bench-fill") as mesh:
        tasks = [await mesh.enqueue("hold", id=f"hold-{n}") for n in range(count)]
        return [task.id for task in tasks]


async def records(url: str, ids: list[str]) -> list[Any]:
    """Return the state and attempt number of each task."""
    async with Mesh.connect(url, name="bench-look") as mesh:
        found = await asyncio.gather(*(mesh.task(id).record() for id in ids))
        return [(str(record.state), record.attempt) for record in found]


async def pause(url: str, capability: str = "noop") -> None:
    """Pause the capability, so that no agent starts the backlog."""
    async with Mesh.connect(url, name="bench-fill") as mesh:
        await mesh.pause(capability)


async def resume(url: str, capability: str = "noop") -> None:
    """Resume the capability."""
    async with Mesh.connect(url, name="bench-fill") as mesh:
        await mesh.resume(capability)


async def ready(url: str) -> int:
    """Return the number of agents whose heartbeat reports that they are ready."""
    async with Mesh.connect(url, name="bench-look") as mesh:
        return sum(agent.state == "ready" for agent in await mesh.agents())


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"enqueue": enqueue, "call": call}
