"""Raises an exception in another thread, to end a workflow that blocks the event loop."""

from __future__ import annotations

import signal
import sys
from functools import cache
from itertools import filterfalse, repeat, starmap
from operator import attrgetter
from types import CodeType, FrameType
from typing import Any

#: Ends a blocking call, such as a sleep, in the main thread. The default action of this signal is to ignore it.
WAKE: signal.Signals | None = getattr(signal, "SIGURG", None)
#: Functions that restore the thread's asyncio state and must not be interrupted.
UNINTERRUPTIBLE: set[CodeType] = set()


class Overdue(BaseException):
    """Raised in a workflow that has blocked the event loop for too long."""


def waking(number: int, frame: FrameType | None) -> None:
    """Handle WAKE. Running any handler makes Python raise the pending exception."""


def raise_overdue(thread: int) -> None:
    """Raise Overdue in ``thread``, unless it is running UNINTERRUPTIBLE code."""
    # One expression without Python bytecode, so the thread cannot advance between the check and the exception.
    frames = filter(None, map(dict.get, starmap(sys._current_frames, [()]), [thread]))
    places = filterfalse(UNINTERRUPTIBLE.__contains__, map(attrgetter("f_code"), frames))
    raised = sum(map(_set_async_exc(), repeat(thread), map({}.get, places, repeat(Overdue))))
    if raised and WAKE is not None and signal.getsignal(WAKE) is waking:
        signal.pthread_kill(thread, WAKE)


def raise_pending() -> None:
    """Raise the exception that is pending in this thread, if any. Python does so when it enters a function.

    Clearing the exception instead would leave a flag set on Python 3.11, on which tracers and profilers loop forever.
    """


@cache
def _set_async_exc() -> Any:
    import ctypes

    # Indexing returns a new object, so these types do not affect other users of the function.
    function = ctypes.pythonapi["PyThreadState_SetAsyncExc"]
    function.argtypes = ctypes.c_ulong, ctypes.py_object
    return function
