"""The alarm clock of an agent's maintenance: any part that learns of a due time sets it."""

from __future__ import annotations

import asyncio
import math
import time


class MaintenanceWakeup:
    """``due_at`` and ``sweep_at`` are the monotonic times of the next work on what is due, and of the next sweep."""

    def __init__(self) -> None:
        self.due_at = math.inf
        self.sweep_at = 0.0
        self._changed = asyncio.Event()

    def within(self, seconds: float) -> None:
        """Something is due in so many seconds: wake up then."""
        # A millisecond late rather than early: the server's clock has the last word.
        at = time.monotonic() + seconds + 0.001
        if at < self.due_at:
            self.due_at = at
            self._changed.set()

    def sweep_within(self, seconds: float) -> None:
        """An agent may be gone: sweep in so many seconds."""
        self.sweep_at = time.monotonic() + seconds
        self._changed.set()

    async def wait(self) -> None:
        """Wait until there is work."""
        while (left := min(self.due_at, self.sweep_at) - time.monotonic()) > 0:
            try:
                async with asyncio.timeout(left):
                    await self._changed.wait()
                    self._changed.clear()
            except TimeoutError:
                return
