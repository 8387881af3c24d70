"""Makes CPU-bound work, such as replaying a long journal, yield to the event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

#: How long such work runs before it yields.
_SLICE_S = 0.01
#: How long all such work together may run in one iteration of the event loop.
LOOP_BUDGET_S = 0.1


async def give_way(since: float) -> float:
    """Yield if the last yield, at ``since``, was more than a time slice ago. Return the time of the last yield."""
    if time.monotonic() - since <= _SLICE_S:
        return since
    # Long enough for a Redis reply to arrive, because other activations need several round trips in a row.
    await asyncio.sleep(0.001)
    return time.monotonic()


class LoopBudget:
    """Shares one time budget among many CPU-bound jobs.

    They may all become ready in the same loop iteration, and would block the loop until each had run its first piece.
    """

    def __init__(self) -> None:
        self._spent = 0.0

    async def work(self, pieces: Iterator[None]) -> None:
        """Exhaust ``pieces``, yielding to the loop between them as needed."""
        since = 0.0
        while True:
            while self._spent > LOOP_BUDGET_S:
                await asyncio.sleep(0.001)
                since = 0.0
            if not self._spent:
                asyncio.get_running_loop().call_soon(self._reset)
            started = time.monotonic()
            try:
                if next(pieces, True):
                    return
            finally:
                self._spent += time.monotonic() - started
            since = await give_way(since or started)

    def _reset(self) -> None:
        self._spent = 0.0
