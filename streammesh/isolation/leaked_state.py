"""The state of a worker process that a task may change for later tasks; `worker_process` looks at it after each."""

from __future__ import annotations

import faulthandler
import gc
import logging
import os
import resource
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures.thread import _threads_queues
from contextlib import contextmanager, suppress

#: Files that a work-horse needs for its end.
SPARE = 16
#: Limits and signals of a process that a handler may change. SIGINT and SIGTERM are set again after each task.
_LIMITS = {
    name: getattr(resource, name)
    for name in (
        "RLIMIT_NOFILE",
        "RLIMIT_AS",
        "RLIMIT_CPU",
        "RLIMIT_FSIZE",
        "RLIMIT_DATA",
        "RLIMIT_STACK",
        "RLIMIT_NPROC",
    )
    if hasattr(resource, name)
}
_SIGNALS = {
    f"the handler of {name}": int(getattr(signal, name))
    for name in ("SIGALRM", "SIGCHLD", "SIGHUP", "SIGPIPE", "SIGUSR1", "SIGUSR2")
}
#: The names of the values that `standing` returns.
STANDING = (*_LIMITS, *_SIGNALS, "the mask of signals", "the user", "the group")


def standing() -> list[object]:
    """The settings that a task can change for later tasks, if they are cheap to read: some microseconds, before and
    after each task."""
    return [
        *map(resource.getrlimit, _LIMITS.values()),
        *map(signal.getsignal, _SIGNALS.values()),
        signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        (os.getuid(), os.geteuid()),
        (os.getgid(), os.getegid()),
    ]


def busy_threads() -> set[threading.Thread]:
    """Threads that keep the process from ending. Not daemons, nor the threads of an executor: they wait for work, or
    belong to a library."""
    return {one for one in threading.enumerate() if not one.daemon and one not in _threads_queues}


def many_files_open() -> bool:
    """Whether half the numbers of files that the process may have are taken: a new file gets the lowest free one."""
    try:
        lowest = os.dup(0)
    except OSError:
        return True
    os.close(lowest)
    return lowest > resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2 > 0


def stop_timers() -> None:
    """Stop the timers that a task has left: each would end the process. That of SIGALRM has other users as well."""
    for timer in (signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(timer, 0)
    faulthandler.cancel_dump_traceback_later()


@contextmanager
def sparing_files() -> Iterator[None]:
    """The block may open SPARE files fewer: if it leaves all others open, its outcome can still be sent."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft - SPARE if soft > 4 * SPARE else soft, hard))
    try:
        yield
    finally:
        with suppress(ValueError):
            now, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, now), hard))


class Surroundings:
    """Settings of the interpreter as they are when it is made: the environment, the import path, how deep calls may go,
    the default timeout of sockets, the collector, the level under which nothing is logged.

    Libraries that a task imports add to the first three, and later tasks need that too: so there only what is missing
    is put back.
    """

    def __init__(self) -> None:
        self.variables, self.path, self.depth = dict(os.environ), [*sys.path], sys.getrecursionlimit()
        self.patience, self.collects, self.silent = (
            socket.getdefaulttimeout(),
            gc.isenabled(),
            logging.root.manager.disable,
        )

    def put_back(self) -> None:
        """Restore what a task has taken away."""
        for name in self.variables.keys() - os.environ.keys():
            os.environ[name] = self.variables[name]
        if any(one not in sys.path for one in self.path):
            sys.path[:] = [*self.path, *(one for one in sys.path if one not in self.path)]
        if sys.getrecursionlimit() < self.depth:
            sys.setrecursionlimit(self.depth)
        socket.setdefaulttimeout(self.patience)
        (gc.enable if self.collects else gc.disable)()
        if logging.root.manager.disable != self.silent:
            logging.disable(self.silent)
