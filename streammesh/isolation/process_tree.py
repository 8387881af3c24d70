"""Finds and kills the processes that a worker started, even if they have left its process group.

A process is found by the worker's mark in its environment, or as a descendant of a marked process. Both methods need
/proc. Without it, only the process group is killed.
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

MAX_KILL_ROUNDS, KILL_INTERVAL_S = 200, 0.01


def end_tree(leader: int, mark: str) -> None:
    """Kill all processes with ``mark``, and then the process group ``leader``."""
    end_marked(mark)
    # Kill the group last, because this process may belong to it.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def end_marked(mark: str) -> None:
    """Kill the processes with ``mark`` and their descendants, except this process."""
    empty_rounds = 0
    for _ in range(MAX_KILL_ROUNDS):
        found = _with_descendants(_marked(mark))
        _kill(found)
        # A process briefly shows no mark during exec, so require two empty rounds.
        empty_rounds = 0 if found else empty_rounds + 1
        if empty_rounds == 2:
            break
        time.sleep(KILL_INTERVAL_S)


def end_with_programs(mark: str) -> None:
    """Kill this process group and all marked processes together. Called from a thread.

    If the handler saw its child processes die first, it would treat that as their failure and act on it.
    """
    found = _with_descendants([os.getpid(), *_marked(mark)])
    # Keep other threads from running in between.
    sys.setswitchinterval(60.0)
    _kill(found)
    os.killpg(os.getpid(), signal.SIGKILL)


def end_descendants() -> None:
    _kill(_with_descendants([os.getpid()]))


def programs_at_work() -> list[str]:
    """Return the names of this process's descendants, except the helper processes of `multiprocessing`."""
    names = []
    for pid in _with_descendants([os.getpid()]):
        with suppress(OSError):
            cmdline = Path(f"/proc/{pid}/cmdline").read_bytes()
            if b"multiprocessing.resource_tracker" not in cmdline and b"multiprocessing.forkserver" not in cmdline:
                names.append(Path(f"/proc/{pid}/comm").read_text(errors="replace").strip())
    return names


def _kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)


def _marked(mark: str) -> list[int]:
    """Return the processes with ``mark`` in their environment (child programs) or command line (workers and forks)."""
    needle, found = mark.encode(), []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if needle in (directory / "environ").read_bytes() or needle in (directory / "cmdline").read_bytes():
                found.append(int(directory.name))
    return found


def _with_descendants(roots: list[int]) -> list[int]:
    """Return ``roots`` and their live descendants, excluding this process."""
    children: dict[int, list[int]] = defaultdict(list)
    for directory in Path("/proc").glob("[0-9]*") if roots else ():
        with suppress(OSError, ValueError):
            # The preceding program name is in parentheses and may contain any character.
            state, parent, _, session, *_ = (directory / "stat").read_bytes().rpartition(b")")[2].split()
            if state != b"Z":
                # An orphan is still linked to its session leader.
                for ancestor in {int(parent), int(session)}:
                    children[ancestor].append(int(directory.name))
    found = [*roots]
    for pid in found:
        found += children.pop(pid, ())
    return [pid for pid in dict.fromkeys(found) if pid != os.getpid()]
