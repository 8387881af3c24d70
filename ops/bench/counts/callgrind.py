"""Counts the instructions of running processes with valgrind's callgrind."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Collection
from pathlib import Path


class Callgrind:
    """Starts programs under callgrind and controls their counters. ``folder`` gets its files."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._instrumented: set[int] = set()
        #: The words to put before a command.
        self.wrapper = [
            *("valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", "--trace-children=yes", "--fair-sched=yes"),
            # Omit the periodic work of Redis. The order of these two options matters.
            *("--toggle-collect=serverCron", "--collect-atstart=yes"),
            f"--callgrind-out-file={folder}/out.%p",
            f"--vgdb-prefix={folder}/vgdb",
            f"--log-file={folder}/log.%p",
        ]

    def zero(self, pids: Collection[int]) -> None:
        """Start counting from zero. A process runs about ten times faster until it is first counted."""
        self._tell(set(pids) - self._instrumented, "instrumentation", "on")
        self._instrumented.update(pids)
        self._tell(pids, "zero")

    def dump(self, pids: Collection[int]) -> dict[int, bytes]:
        """Return each process's profile since `zero`."""
        self._tell(pids, "dump")
        profiles = {}
        for pid in pids:
            (file,) = self._folder.glob(f"out.{pid}.*")
            profiles[pid] = file.read_bytes()
            file.unlink()
        return profiles

    def _tell(self, pids: Collection[int], *words: str) -> None:
        for pid in pids:
            command = ["vgdb", f"--vgdb-prefix={self._folder}/vgdb", f"--pid={pid}", *words]
            done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
            if done.returncode:
                raise RuntimeError(f"vgdb failed ({done.stderr.strip()}); it needs permission to use ptrace")


def instructions(profile: bytes) -> int:
    """Return the total of a callgrind profile."""
    # The line `totals` can include some instructions from before `zero`.
    total = re.search(rb"^summary: (\d+)", profile, re.MULTILINE)
    if total is None:
        raise RuntimeError("callgrind wrote a profile without a total; check the free disk space")
    return int(total[1])
