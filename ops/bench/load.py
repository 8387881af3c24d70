"""The payloads and timing loops that the floors and streammesh share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator

__all__ = ["one_at_a_time", "payloads", "steadily"]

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


async def steadily(once: Callable[[], Awaitable[None]], count: int, rate: float) -> list[float]:
    """Start ``rate`` calls per second without waiting for them, and return the milliseconds of each of ``count`` calls.

    A call's time starts when its asyncio task is created, so it includes any lag of the client's event loop.
    """
    # The clock of uvloop has a resolution of only one millisecond.
    clock = time.perf_counter
    took: list[float] = []
    began = clock()

    async def timed(made: float) -> None:
        await once()
        took.append((clock() - made) * 1000)

    calls = []
    for n in range(WARM_UP + count):
        # Timers can be a millisecond late. Sleeping until a fixed time keeps the delays from adding up.
        if (left := began + n / rate - clock()) > 0:
            await asyncio.sleep(left)
        calls.append(asyncio.create_task(timed(clock())))
    await asyncio.gather(*calls)
    return took[WARM_UP:]
