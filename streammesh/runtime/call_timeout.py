"""The timer for the timeout of a call that does its work in a thread or in another process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

#: A timer that fires so many seconds late was held up; an answer that has waited as well needs as long to arrive.
MOMENT = 0.05
#: How often in a row a timer waits for that.
WAITS = 5


class CallTimeout:
    """As ``loop.call_later(seconds, late, *args)``. But where other code has held up the loop, the call may have
    returned in time: its answer comes first."""

    __slots__ = ("_args", "_due", "_handle", "_late", "_loop")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, seconds: float, late: Callable[..., object], *args: Any
    ) -> None:
        self._loop, self._late, self._args = loop, late, args
        self._set(seconds, WAITS)

    def _set(self, seconds: float, waits: int) -> None:
        self._due = time.monotonic() + seconds
        self._handle = self._loop.call_later(seconds, self._fire, waits)

    def _fire(self, waits: int) -> None:
        if waits and time.monotonic() - self._due > MOMENT:
            self._set(MOMENT, waits - 1)
        else:
            self._late(*self._args)

    def cancel(self) -> None:
        """The call has ended."""
        self._handle.cancel()
