"""Forks that a user's function makes end as they would in any other program.

SIGTERM and SIGINT end them, though this process handles them itself. Both wait until the fork has the usual handlers.
Python forgets a signal that comes before, and `multiprocessing.Pool`, which ends its processes by SIGTERM, would wait
for them for ever. It also writes the signal into the pipe that wakes the event loop, which the fork shares with this
process: an agent would drain.

A fork made in a thread of a pool would wait for the threads of that pool when it ends, and so for itself: each
`multiprocessing.Process` of a plain ``def`` had the exit code 1.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures.thread import _threads_queues
from contextlib import suppress
from typing import Any, cast
from weakref import WeakKeyDictionary

from streammesh.runtime.protected_tasks import agent_loop

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_before = threading.local()
_own: set[Callable[..., Any]] = set()


def not_in_forks(handler: Callable[..., Any]) -> None:
    """Replace ``handler`` in forks, where it handles SIGTERM or SIGINT, by the usual one."""
    _own.add(handler)


def _hold() -> None:
    _before.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _let_go() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _before.mask)


def _as_usual() -> None:
    cast("dict[Any, Any]", _threads_queues).pop(threading.current_thread(), None)
    for number in _SIGNALS:
        handler = signal.getsignal(number)
        # Where the application serves an agent on its own loop, the handlers are the application's.
        if getattr(handler, "__func__", handler) in _own or (agent_loop.get() is not None and callable(handler)):
            signal.signal(number, signal.SIG_DFL)
            signal.set_wakeup_fd(-1)
    _let_go()


os.register_at_fork(before=_hold, after_in_parent=_let_go, after_in_child=_as_usual)


#: Owner -> number and inode of its file.
_files: WeakKeyDictionary[object, tuple[int, int]] = WeakKeyDictionary()


def close_in_forks(owner: object, number: int) -> None:
    """Let no fork keep the pipe or socket ``number`` open: the process at its other end waits for it to close."""
    _files[owner] = number, os.fstat(number).st_ino


def _close_files() -> None:
    for number, inode in [*_files.values()]:
        with suppress(OSError):
            if os.fstat(number).st_ino == inode:
                # The number stays taken: its object in the fork closes it later.
                nothing = os.open(os.devnull, os.O_RDWR)
                os.dup2(nothing, number, inheritable=False)
                os.close(nothing)


os.register_at_fork(after_in_child=_close_files)
