"""The payloads and timing loops that the floors and streammesh share."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator

__all__ = ["one_at_a_time", "payloads"]

#: The number of round trips before timing starts.
WARM_UP = 50


def payloads(count: int) -> Iterator[dict[str, str]]:
    """Return payloads that have 20 bytes as JSON."""
    return ({"n": f"{n:012}"} for n in range(count))


async def one_at_a_time(once: Callable[[], Awaitable[None]], count: int) -> list[float]:
    """Make ``count`` calls in sequence, and return the milliseconds of each."""
    took = []
    for _ in range(WARM_UP + count):
        began = time.perf_counter_ns()
        await once()
        took.append((time.perf_counter_ns() - began) / 1e6)
    return took[WARM_UP:]
