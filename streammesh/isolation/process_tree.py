"""Finds and kills the programs that a worker process has started, also those that have left its process group.

A program is found by the worker's mark in its environment, or as a descendant of a process that has the mark. Both
need /proc: elsewhere only the process group is killed.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

#: How often the processes of a worker are searched while they are killed, and seconds between two searches.
ROUNDS, PAUSE = 200, 0.01


def end_tree(leader: int, mark: str) -> None:
    """Kill the programs with ``mark``, wherever they are, and then the process group ``leader``."""
    end_marked(mark)
    # Last, because it may be our own.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def end_marked(mark: str) -> None:
    """Kill the programs with ``mark`` and their descendants, except this one."""
    none = 0
    for _ in range(ROUNDS):
        found = _with_descendants(_marked(mark))
        _kill(found)
        # A process shows no mark for a moment while it becomes another program.
        none = 0 if found else none + 1
        if none == 2:
            break
        time.sleep(PAUSE)


def end_with_programs(mark: str) -> None:
    """From a thread: kill this process, which leads its group, and its programs at one stroke. Code that saw its
    programs die would take that for their failure, and act on it."""
    found = _with_descendants([os.getpid(), *_marked(mark)])
    # No other thread gets a turn in between.
    sys.setswitchinterval(60.0)
    _kill(found)
    os.killpg(os.getpid(), signal.SIGKILL)


def end_descendants() -> None:
    """Kill the descendants of this process."""
    _kill(_with_descendants([os.getpid()]))


def programs_at_work() -> list[str]:
    """The names of the descendants of this process, without those by which `multiprocessing` does its own work."""
    names = []
    for pid in _with_descendants([os.getpid()]):
        with suppress(OSError):
            words = Path(f"/proc/{pid}/cmdline").read_bytes()
            if b"multiprocessing.resource_tracker" not in words and b"multiprocessing.forkserver" not in words:
                names.append(Path(f"/proc/{pid}/comm").read_text(errors="replace").strip())
    return names


def _kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)


def _marked(mark: str) -> list[int]:
    """The processes with the mark in the environment (a program), or in the command line (a worker, or its fork)."""
    word, found = mark.encode(), []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if word in (folder / "environ").read_bytes() or word in (folder / "cmdline").read_bytes():
                found.append(int(folder.name))
    return found


def _with_descendants(roots: list[int]) -> list[int]:
    """Those and their live descendants, without this process."""
    children: dict[int, list[int]] = defaultdict(list)
    for folder in Path("/proc").glob("[0-9]*") if roots else ():
        with suppress(OSError, ValueError):
            # The name of the program stands before, in brackets, and may hold anything.
            state, parent, _, session, *_ = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            if state != b"Z":
                # One whose parent has ended still descends from the leader of its session.
                for ancestor in {int(parent), int(session)}:
                    children[ancestor].append(int(folder.name))
    found = [*roots]
    for pid in found:
        found += children.pop(pid, ())
    return [pid for pid in dict.fromkeys(found) if pid != os.getpid()]
