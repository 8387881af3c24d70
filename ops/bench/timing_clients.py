"""The benchmark clients. They enqueue or call through the public API, and report the timings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from ops.bench.load import one_at_a_time, payloads, steadily
from streammesh import Agent, Mesh

__all__ = ["ROLES"]

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]


@Agent("bench").capability("noop")
async def noop(n: str) -> str:
    """The signature of the benchmark agent's ``noop`` capability."""
    return n


async def enqueue_many(url: str, say: Say, heard: Heard, *, count: int) -> None:
    """Report the tasks enqueued per second in bulk."""
    async with Mesh.connect(url) as mesh:
        await mesh.enqueue_many("warm-up", payloads(100))
        say("ready")
        await heard()
        began = time.perf_counter()
        await mesh.enqueue_many("noop", payloads(count))
        say(count / (time.perf_counter() - began))


async def enqueue(url: str, say: Say, heard: Heard, *, count: int, declared: bool = False) -> None:
    """Report the tasks enqueued per second, one at a time. With ``declared``, pass the function instead of its name."""
    what: Any = noop if declared else "noop"
    async with Mesh.connect(url) as mesh:
        await mesh.enqueue("warm-up", n="")
        say("ready")
        await heard()
        began = time.perf_counter()
        for payload in payloads(count):
            await mesh.enqueue(what, **payload)
        say(count / (time.perf_counter() - began))


async def call(url: str, say: Say, heard: Heard, *, count: int) -> None:
    """Report the milliseconds from call to result, for one call at a time."""
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()

        async def once() -> None:
            await mesh.call("clock", {}, timeout=10)

        say(await one_at_a_time(once, count))


async def steady(url: str, say: Say, heard: Heard, *, count: int, rate: float) -> None:
    """Report the milliseconds from call to result, and from call to handler start, at a steady rate."""
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()
        begun: list[float] = []

        async def once() -> None:
            sent = time.monotonic_ns()
            begun.append((await mesh.call("clock", {}, timeout=10) - sent) / 1e6)

        took = await steadily(once, count, rate)
        say({"result": took, "begun": begun[-count:]})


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


ROLES: dict[str, Callable[..., Awaitable[None]]] = {
    "enqueue-many": enqueue_many,
    "enqueue": enqueue,
    "enqueue-declared": partial(enqueue, declared=True),
    "call": call,
    "steady": steady,
}
