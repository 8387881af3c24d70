"""The server's clock, estimated between two heartbeats: deadlines are compared with it, not with the host's clock."""

from __future__ import annotations

import time


class ServerClock:
    """Set by every beat, from any thread; ``now_ms`` is ms since 1970."""

    def __init__(self, now_ms: float) -> None:
        self.set(now_ms)

    def set(self, now_ms: float) -> None:
        """The server's clock shows ``now_ms``."""
        self._ahead = now_ms - time.monotonic() * 1000

    def now(self) -> float:
        """Milliseconds since 1970."""
        return time.monotonic() * 1000 + self._ahead
