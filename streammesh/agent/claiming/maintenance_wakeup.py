"""The alarm clock of an agent's maintenance: any part that learns of a due time sets it."""

from __future__ import annotations

import asyncio
import math
import time


class MaintenanceWakeup:
    """Wakes the maintenance loop. ``due_at`` and ``sweep_at`` are the monotonic times of its next two jobs."""

    def __init__(self) -> None:
        self.due_at = math.inf
        self.sweep_at = 0.0
        self._changed = asyncio.Event()

    def within(self, seconds: float) -> None:
        """Wake the loop in ``seconds`` at the latest, because something is due then."""
        # Err on the late side, because the server clock decides what is due.
        at = time.monotonic() + seconds + 0.001
        if at < self.due_at:
            self.due_at = at
            self._changed.set()

    def sweep_within(self, seconds: float) -> None:
        """Schedule the next sweep, because an agent may have died."""
        self.sweep_at = time.monotonic() + seconds
        self._changed.set()

    async def wait(self) -> None:
        """Wait until something is due or a sweep is needed."""
        while (remaining := min(self.due_at, self.sweep_at) - time.monotonic()) > 0:
            try:
                async with asyncio.timeout(remaining):
                    await self._changed.wait()
                    self._changed.clear()
            except TimeoutError:
                return
