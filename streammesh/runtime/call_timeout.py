"""A timeout for calls that run in a thread or in another process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

#: A timer that fires this late was blocked. The result may have been blocked too, and gets this long to arrive.
_LATE_S = 0.05
#: How many times in a row the timer is postponed for that reason.
_MAX_POSTPONEMENTS = 5


class CallTimeout:
    """Like ``loop.call_later(seconds, on_timeout, *args)``, but postponed if the event loop was blocked.

    The call may have finished in time while the loop was blocked, and its result should win.
    """

    __slots__ = ("_args", "_due", "_handle", "_loop", "_on_timeout")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, seconds: float, on_timeout: Callable[..., object], *args: Any
    ) -> None:
        self._loop, self._on_timeout, self._args = loop, on_timeout, args
        self._schedule(seconds, _MAX_POSTPONEMENTS)

    def _schedule(self, seconds: float, postponements: int) -> None:
        self._due = time.monotonic() + seconds
        self._handle = self._loop.call_later(seconds, self._fire, postponements)

    def _fire(self, postponements: int) -> None:
        if postponements and time.monotonic() - self._due > _LATE_S:
            self._schedule(_LATE_S, postponements - 1)
        else:
            self._on_timeout(*self._args)

    def cancel(self) -> None:
        self._handle.cancel()
