"""The estimated server time, and the wakeup timer of the maintenance loop."""

from __future__ import annotations

import asyncio
import math
import time


class ServerClock:
    """Estimates the Redis clock between heartbeats, so that deadlines do not depend on the host clock."""

    def __init__(self, now_ms: float) -> None:
        self.set(now_ms)

    def set(self, now_ms: float) -> None:
        """Record the server's current time in ms since the Unix epoch. Safe to call from any thread."""
        self._ahead = now_ms - time.monotonic() * 1000

    def now(self) -> float:
        """Return the server's time in ms since the Unix epoch."""
        return time.monotonic() * 1000 + self._ahead


class MaintenanceWakeup:
    """Wakes the maintenance loop. ``due_at`` and ``sweep_at`` are the monotonic times of its next two jobs."""

    def __init__(self) -> None:
        self.due_at = math.inf
        self.sweep_at = 0.0
        self._changed = asyncio.Event()

    def within(self, seconds: float | None) -> None:
        """Wake the loop in ``seconds`` at the latest, because something is due then. None means that nothing is."""
        if seconds is None:
            return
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
