"""Quick tasks behind a backlog of slow ones, on one agent."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from ops.bench.figures import Figure
from ops.bench.process import Server
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh
from streammesh.testing import working

__all__ = ["measure"]

SLOTS, EMAILS, EMAIL_S, EXPORT_S = 8, 100, 0.005, 2.0


async def _seconds_for_emails(url: str, exports: int) -> float:
    """Return the time from the first email's start to the last result. No task is preempted for the first email."""
    agent, started, full = Agent("shop", slots=SLOTS, grace=0), list[float](), asyncio.Event()

    @agent.capability("email")
    async def email() -> None:
        started.append(time.monotonic())
        await asyncio.sleep(EMAIL_S)

    @agent.capability("export")
    async def export(number: int) -> None:
        if number == SLOTS - 1:
            full.set()
        await asyncio.sleep(EXPORT_S)

    async with Mesh.connect(url) as mesh, working(mesh, agent):
        if exports:
            await mesh.enqueue_many("export", [{"number": number} for number in range(exports)])
            await full.wait()
        await mesh.results(await mesh.enqueue_many("email", [{}] * EMAILS), timeout=120)
        return time.monotonic() - started[0]


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Compare with the same tasks on an idle agent. With half of the slots, they take twice as long."""
    say(f"fairness: {EMAILS} quick tasks behind a slow backlog")

    def timed(exports: int) -> float:
        with Server() as server:
            return 1000 * asyncio.run(_seconds_for_emails(server.url, exports))

    behind, alone = zip(*((timed(400), timed(0)) for _ in range(size.rounds)), strict=True)
    return [Figure.against(f"{EMAILS} quick tasks behind a slow backlog", "ms", behind, "alone", alone, most=3)]
