"""Almost stops time in a process. Under valgrind, runs would otherwise park early and periodic jobs would pile up."""

from __future__ import annotations

import operator
import sys
import time
from itertools import repeat
from typing import Any

import hiredis
import uvloop

SLOWDOWN = 3000


def with_long_block(command: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return a Redis command, with a far longer timeout if it is a blocking read."""
    if command[0] not in ("XREAD", "XREADGROUP") or "BLOCK" not in command:
        return command
    at = command.index("BLOCK") + 1
    return (*command[:at], int(command[at]) * SLOWDOWN, *command[at + 1 :])


class SlowLoop(uvloop.Loop):
    """An event loop that stretches all timers but the short ones."""

    short_timer_s = 0.01

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: Any = None
    ) -> Any:
        delay = delay * SLOWDOWN if delay > self.short_timer_s else delay
        return super().call_later(delay, callback, *args, context=context)


def slow_down() -> None:
    """Slow the monotonic clock, timers and blocking reads. Call this before streammesh is imported."""
    pack = hiredis.pack_command
    hiredis.pack_command = lambda cmd: pack(with_long_block(cmd))
    uvloop.Loop = SlowLoop  # type: ignore[misc]
    # Built from C functions, because a Python function would add to the count.
    time.monotonic = map(operator.truediv, iter(time.monotonic, None), repeat(SLOWDOWN)).__next__
    sys.setswitchinterval(sys.getswitchinterval() * SLOWDOWN)
