"""The agents and clients of the workflow benchmarks. They use only the public API."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from streammesh import Agent, Mesh, Run

__all__ = ["ROLES"]

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]


def make_agent() -> Agent:
    """Return an agent whose workflows use the capability ``noop`` and the local step ``nothing``."""
    agent = Agent("flows", slots=256)

    @agent.capability("noop", retention=60)
    async def noop(n: int) -> int:
        return n

    async def nothing(n: int) -> int:
        return n

    @agent.workflow("chain")
    async def chain(run: Run, steps: int) -> int:
        for n in range(steps):
            await run.call("noop", n=n)
        return steps

    @agent.workflow("local")
    async def local(run: Run, steps: int) -> int:
        for n in range(steps):
            await run.step(nothing, n)
        return steps

    @agent.workflow("spread")
    async def spread(run: Run, steps: int) -> int:
        return len(await asyncio.gather(*(run.call("noop", n=n) for n in range(steps))))

    @agent.workflow("mapped")
    async def mapped(run: Run, steps: int) -> int:
        return len(await run.map("noop", [{"n": n} for n in range(steps)]))

    return agent


async def serve(url: str, say: Say, heard: Heard) -> None:
    """Serve until standard input is closed."""
    agent = make_agent()
    async with Mesh.connect(url, patience=None, name="bench-flows") as mesh:
        say("ready")
        if await heard() != "go":
            return
        serving = asyncio.create_task(agent.serve(mesh))
        while await heard():
            continue
        agent.stop()
        await serving


async def flows(url: str, say: Say, heard: Heard, *, workflow: str, steps: int, count: int, at_once: int) -> None:
    """Execute ``count`` runs, ``at_once`` at a time. Report the ms of each run and the total seconds."""
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()
        took: list[float] = []
        gate = asyncio.Semaphore(at_once)

        async def one() -> None:
            async with gate:
                began = time.perf_counter()
                await (await mesh.start(workflow, steps=steps)).result(timeout=60)
                took.append((time.perf_counter() - began) * 1000)

        # Warm up the connections and the script cache.
        await asyncio.gather(*(one() for _ in range(min(at_once, 20, count))))
        took.clear()
        began = time.perf_counter()
        await asyncio.gather(*(one() for _ in range(count)))
        say({"took": took, "seconds": time.perf_counter() - began})


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"flows-agent": serve, "flows": flows}
