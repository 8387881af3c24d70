"""Reports a workflow that blocks the agent's event loop, and interrupts it. Runs in the heartbeat thread."""

from __future__ import annotations

import sys
import time

from streammesh.runs.engine.code_location import inside
from streammesh.runs.engine.cpython.event_loop import RunLoop, driving
from streammesh.runtime.debugger import in_debugger
from streammesh.runtime.thread_stack import reading_stacks

#: After a gap of this length without checks or CPU use, the process is assumed to have been suspended.
SUSPENDED_S = 2.0


class Watchdog:
    """Watches ``thread``. A workflow that does not yield is reported after ``limit`` seconds. After ``end`` seconds it
    is interrupted, and its run becomes stuck. A stop in a debugger restarts both periods."""

    def __init__(self, thread: int, limit: float = 1.0, end: float = 30.0) -> None:
        self._thread = thread
        self._limit = limit
        self.end = end
        self._drive: tuple[str, int, int] | None = None
        self._since = self._checked_at = self._cpu_time = 0.0
        self._reported = False

    def look(self, now: float) -> tuple[str, str] | None:
        """Check the thread at the monotonic time ``now``. Return the run and its line once, if it is blocking."""
        loop, cpu_time, gap = driving.get(self._thread), time.process_time(), now - self._checked_at
        idle = gap - 2 * (cpu_time - self._cpu_time)
        self._checked_at, self._cpu_time = now, cpu_time
        if loop is None or in_debugger(self._thread):
            self._drive = None
            return None
        drive = (loop.run, id(loop), loop.drives)
        if drive != self._drive:
            self._drive, self._since, self._reported = drive, now, False
        elif idle > SUSPENDED_S:
            self._since += gap
        blocked = now - self._since
        if blocked < min(self._limit, self.end):
            return None
        place = self._place(loop)
        if blocked >= self.end:
            reason = f"the workflow blocked the event loop for {blocked:.0f} s; move the work to run.step(…) [{place}]"
            loop.interrupt(self._thread, reason)
        if self._reported:
            return None
        self._reported = True
        return loop.run, place

    def lost(self, now: float) -> tuple[str, str] | None:
        """Return the run and its line if a workflow still blocks the thread after it was interrupted."""
        loop = driving.get(self._thread)
        if loop is None or (loop.run, id(loop), loop.drives) != self._drive or now - self._since < self.end:
            return None
        return loop.run, self._place(loop)

    def _place(self, loop: RunLoop) -> str:
        # If no workflow code is on the stack, asyncio or the engine is working through the workflow's commands.
        with reading_stacks():
            return inside(sys._current_frames().get(self._thread)) or loop.waits_at()
