"""Decide when a process should be replaced because of the tasks it has run or the memory it holds."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass


@dataclass(slots=True)
class Recycling:
    """The limits of one process, and its progress toward them. None means no limit."""

    max_tasks: int | None = None
    max_memory_bytes: int | None = None
    finished: int = 0
    #: Which limit was reached, or "".
    reason: str = ""

    def __bool__(self) -> bool:
        return self.max_tasks is not None or self.max_memory_bytes is not None

    def count_task(self) -> bool:
        """Record a finished task. Return True once, when a limit is first reached.

        Memory is checked only here, so a process that starts above the limit still makes progress.
        """
        if self.reason:
            return False
        self.finished += 1
        if self.max_tasks is not None and self.finished >= self.max_tasks:
            self.reason = f"it has run {self.finished} tasks (--max-tasks)"
        elif self.max_memory_bytes is not None and (used := resident_bytes()) > self.max_memory_bytes:
            self.reason = f"it uses {used / 2**20:.0f} MiB after {self.finished} tasks (--max-memory)"
        return bool(self.reason)


def resident_bytes() -> int:
    """Return the resident memory of this process. Without /proc, as on macOS, return its peak."""
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        import resource

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
