"""The server's clock, estimated between two heartbeats: deadlines are compared with it, not with the host's clock."""

from __future__ import annotations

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
