"""Reports a workflow that computes without giving way, and ends it when it does not stop: it blocks its whole agent.

It looks, from the heartbeat's thread, at the thread of the event loop; nothing is traced, and nothing is kept.
"""

from __future__ import annotations

import sys
import time
from types import FrameType

from streammesh.runs.engine.code_location import inside
from streammesh.runs.engine.cpython.thread_interrupt import driven, interrupt

#: Seconds without a look, and without computing, after which the process must have been stopped.
STOPPED = 2.0


class Watchdog:
    """Watches the thread ``thread``: reports each drive of a workflow once, when it has lasted ``limit`` seconds, and
    ends it when it has lasted ``end`` seconds; the drive then raises WorkflowRunaway, and the run becomes stuck."""

    def __init__(self, thread: int, limit: float = 1.0, end: float = 30.0) -> None:
        self._thread = thread
        self._limit = limit
        self.end = end
        self._stay: tuple[str, int, int] | None = None
        self._since = 0.0
        #: The last look, and the CPU time of this process then.
        self._looked = self._worked = 0.0
        self._said = False

    def look(self, now: float) -> tuple[str, str] | None:
        """(run, file and line) when its workflow has been computing for too long at ``now``, in monotonic seconds."""
        loop, worked, before = driven(self._thread), time.process_time(), self._looked
        idle = now - before - 2 * (worked - self._worked)
        self._looked, self._worked = now, worked
        if loop is None:
            self._stay = None
            return None
        stay = (loop.run, id(loop), loop.drives)
        if stay != self._stay:
            self._stay, self._since, self._said = stay, now, False
        elif idle > STOPPED:
            # Nobody looked meanwhile, and nothing computed: the whole process had been stopped.
            self._since += now - before
        if now - self._since < min(self._limit, self.end):
            return None
        frame: FrameType | None = sys._current_frames().get(self._thread)
        # Where none of the workflow's code runs, asyncio or this engine works through its commands.
        place = inside(frame) or loop.waits_at()
        if now - self._since >= self.end:
            # Each time: a workflow can catch the exception.
            why = (
                f"it computed for {now - self._since:.0f} s without giving way, and nothing else moved; do that in "
                f"run.step(…) [{place}]"
            )
            interrupt(self._thread, loop, loop.overdue or why)
        if self._said:
            return None
        self._said = True
        return loop.run, place

    def lost(self, now: float) -> tuple[str, str] | None:
        """(run, file and line) where the thread does not return from a workflow's code, which could not be ended
        either."""
        loop = driven(self._thread)
        if loop is None or (loop.run, id(loop), loop.drives) != self._stay or now - self._since < self.end:
            return None
        return loop.run, inside(sys._current_frames().get(self._thread)) or loop.waits_at()
