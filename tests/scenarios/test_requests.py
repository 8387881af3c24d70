"""Request latency at 500 requests per second, sent without waiting for earlier replies."""

from __future__ import annotations

import asyncio
import sys

import pytest

from streammesh import Mesh
from tests.scenarios.test_killed_and_frozen_agents import Crowd, crowd

__all__ = ["crowd"]

RATE, SECONDS = 500, 5


@pytest.mark.slow
async def test_p99_latency_is_at_most_25_ms_at_500_requests_per_second(mesh: Mesh, crowd: Crowd) -> None:
    """Four agents answer; 99 of 100 requests take at most 25 ms from when they were due, and none fails."""
    await crowd("answers", 4, 4)
    await asyncio.gather(*(mesh.request("ping", to="answers", timeout=5) for _ in range(50)))
    took: list[float] = []
    loop = asyncio.get_running_loop()
    began = loop.time() + 0.1

    async def ask(due: float) -> None:
        await mesh.request("ping", timeout=10)
        took.append(loop.time() - due)

    asked = []
    for n in range(RATE * SECONDS):
        due = began + n / RATE
        if due > loop.time():
            await asyncio.sleep(due - loop.time())  # the rate itself; nothing is waited for
        asked.append(loop.create_task(ask(due)))
    await asyncio.gather(*asked)
    took.sort()
    p50, p99 = (took[int(share * (len(took) - 1))] * 1000 for share in (0.5, 0.99))
    sys.stdout.write(
        f"{len(took)} requests at {RATE}/s: p50 {p50:.1f} ms, p99 {p99:.1f} ms, longest {took[-1] * 1000:.1f} ms\n"
    )
    assert p99 <= 25
