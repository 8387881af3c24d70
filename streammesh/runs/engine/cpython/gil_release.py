"""Lets other threads have a turn while a workflow's call into C keeps the interpreter to itself.

A regular expression can do that for hours, and neither the heartbeat nor the watchdog could do anything. `re` lets
Python handle signals while it matches: so the kernel sends one, and its handler waits for a moment. Then the watchdog
ends the drive as it ends a loop in Python. A call that handles no signals is ended with its process, by
`forced_exit.end_when_held`.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

from streammesh.runs.engine.cpython.thread_interrupt import WHOLE, driven

__all__ = ["begin", "give_turns"]


#: The signal of the timer that counts the CPU time of the process; None where the platform has none.
TICK: signal.Signals | None = getattr(signal, "SIGPROF", None)
#: Seconds that the others have: enough for a beat.
TURN = 0.05
#: Thread -> seconds of CPU time after which others are to have a turn, where the timer does not run. Only the main
#: thread can have one.
_spans: dict[int, float] = {}


def give_turns(seconds: float) -> Callable[[], None]:
    """From the main thread: let others have a turn each time that a workflow has computed there for ``seconds``.

    Returns a function that ends this. Does nothing where the application uses that signal, or the platform does not
    have it.
    """
    if TICK is None or signal.getsignal(TICK) is not signal.SIG_DFL or signal.getitimer(signal.ITIMER_PROF)[0]:
        return lambda: None
    thread = threading.get_ident()
    last: object = None

    def tick(_: int, frame: FrameType | None) -> None:
        nonlocal last
        # Steps and handlers get no second one: where they hold the interpreter, the process is to end.
        _spans[thread] = seconds
        if (loop := driven(thread)) is not None:
            begin(thread)
            before, last = last, (id(loop), loop.drives)
            # The timer counts the time of the whole process: this drive may have begun a moment ago.
            if before == last and (frame is None or frame.f_code not in WHOLE):
                time.sleep(TURN)

    def stop() -> None:
        _spans.pop(thread, None)
        signal.setitimer(signal.ITIMER_PROF, 0.0)
        signal.signal(TICK, signal.SIG_DFL)

    signal.signal(TICK, tick)
    _spans[thread] = seconds
    return stop


def begin(thread: int) -> None:
    """A drive begins in this thread: set the timer, unless one of an earlier drive runs, which is as good."""
    if span := _spans.pop(thread, 0.0):
        signal.setitimer(signal.ITIMER_PROF, span)
