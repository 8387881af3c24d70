"""Ends a workflow that computes for too long: an exception is raised into the thread that drives it,
from another one.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from functools import cache
from itertools import filterfalse, repeat, starmap
from operator import attrgetter
from types import CodeType, FrameType
from typing import Any, Protocol

__all__ = [
    "WAKE",
    "WHOLE",
    "Driven",
    "Overdue",
    "driven",
    "driving",
    "interrupt",
    "interrupting",
    "take_back",
    "waking",
]


class Driven(Protocol):
    """A loop that a thread drives: its run, the number of its drives, and why the current drive has to end."""

    run: str
    drives: int
    overdue: str

    def waits_at(self) -> str: ...


class Overdue(BaseException):
    """Raised into a workflow that has been computing for too long; even if the workflow catches it, the drive ends."""


#: The loop that each thread drives.
driving: dict[int, Driven] = {}
#: Held by the thread that interrupts, or that takes an interrupt back.
interrupting = threading.Lock()
#: A signal that does nothing where nobody handles it.
WAKE: signal.Signals | None = getattr(signal, "SIGURG", None)
#: Functions that restore state that the whole thread needs: no workflow is interrupted there.
WHOLE: set[CodeType] = set()


def waking(number: int, frame: FrameType | None) -> None:
    """A handler for WAKE in the main thread: Python raises what waits there, and the call that it came into ends."""


def driven(thread: int) -> Driven | None:
    """The loop whose workflow ``thread`` is in, from any thread."""
    return driving.get(thread)


def interrupt(thread: int, loop: Driven, why: str) -> None:
    """From another thread, end the drive of ``loop`` by ``thread``: it raises WorkflowRunaway(``why``), unless it is
    over.

    A call into C ends in its own time, but for one that a signal interrupts, such as a sleep or a wait for a lock,
    where `waking` is the handler of WAKE. A workflow that catches everything goes on: from the second call on it is
    interrupted again at once, where it handles the first exception. It is not interrupted where this module restores
    state that the whole thread needs.
    """
    often, interval = 500 if loop.overdue else 1, sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for _ in range(500):
            with interrupting:
                loop.overdue = why
                if driving.get(thread) is not loop:
                    return
                often -= _raise_in_workflow(thread)
                if not often and WAKE is not None and signal.getsignal(WAKE) is waking:
                    signal.pthread_kill(thread, WAKE)
            if not often:
                return
            time.sleep(0)
    finally:
        sys.setswitchinterval(interval)


def _raise_in_workflow(thread: int) -> int:
    """Raise Overdue where ``thread`` executes Python now, unless that is in `WHOLE`; how many threads it was raised in.

    All in one call, without a bytecode in between: the thread cannot go on between the look and the exception.
    """
    frames = filter(None, map(dict.get, starmap(sys._current_frames, [()]), [thread]))
    places = filterfalse(WHOLE.__contains__, map(attrgetter("f_code"), frames))
    return sum(map(_python().PyThreadState_SetAsyncExc, repeat(thread), map({}.get, places, repeat(Overdue))))


def take_back(thread: int) -> None:
    """Drop the exception that was raised in ``thread`` and has not arrived yet."""
    import ctypes

    _python().PyThreadState_SetAsyncExc(thread, ctypes.py_object())


@cache
def _python() -> Any:
    import ctypes

    python = ctypes.PyDLL(None)
    python.PyThreadState_SetAsyncExc.argtypes = ctypes.c_ulong, ctypes.py_object
    return python
