"""Work that never has to wait still yields to the event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import pytest

from streammesh.runtime.give_way import LOOP_BUDGET_S, LoopBudget

pytestmark = pytest.mark.anyio


async def test_cpu_heavy_work_yields_to_the_event_loop_when_its_time_budget_is_used() -> None:
    """Each of them may compute for long, as workflows do between two steps: all at once would end their agent."""
    loop, budget, seen = asyncio.get_running_loop(), LoopBudget(), list[str]()

    def long(name: str) -> Iterator[None]:
        for _ in range(2):
            ends = time.monotonic() + 1.1 * LOOP_BUDGET_S
            while time.monotonic() < ends:
                pass
            seen.append(name)
            loop.call_soon(seen.append, "other")
            yield

    async with asyncio.timeout(20):
        await asyncio.gather(*(budget.work(long(name)) for name in "abc"))
    assert sorted(seen) == ["a", "a", "b", "b", "c", "c", *["other"] * 6]
    assert seen[1::2] == ["other"] * 6
