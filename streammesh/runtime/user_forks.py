"""Makes processes forked by user code behave as they would outside an agent.

SIGTERM and SIGINT are blocked during the fork, until the child has the default handlers. An earlier signal would be
lost, and `multiprocessing.Pool`, which stops its workers with SIGTERM, would hang. The signal would also reach the
loop's wakeup pipe, which the child shares, and make the agent drain.

A child forked from a pool thread would join that pool's threads at exit, including itself. Every
`multiprocessing.Process` started by a thread handler would then exit with code 1.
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

from streammesh.posix_features import register_at_fork
from streammesh.runtime.protected_tasks import agent_loop

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_saved = threading.local()
_agent_handlers: set[Callable[..., Any]] = set()


def reset_in_forks(handler: Callable[..., Any]) -> None:
    """Reset SIGTERM and SIGINT to their defaults in forked children if ``handler`` handles them."""
    _agent_handlers.add(handler)


def _block_signals() -> None:
    _saved.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _saved.mask)


def _reset_in_child() -> None:
    cast("dict[Any, Any]", _threads_queues).pop(threading.current_thread(), None)
    for number in _SIGNALS:
        handler = signal.getsignal(number)
        # In an embedded agent, the handlers belong to the application.
        if getattr(handler, "__func__", handler) in _agent_handlers or (
            agent_loop.get() is not None and callable(handler)
        ):
            signal.signal(number, signal.SIG_DFL)
            signal.set_wakeup_fd(-1)
    _unblock_signals()


register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_in_child)


#: Owner -> (file descriptor, inode).
_files: WeakKeyDictionary[object, tuple[int, int]] = WeakKeyDictionary()


def close_in_forks(owner: object, fd: int) -> None:
    """Close a pipe or socket in forked children, because the process at its other end waits for EOF."""
    _files[owner] = fd, os.fstat(fd).st_ino


def _close_files() -> None:
    for fd, inode in [*_files.values()]:
        with suppress(OSError):
            if os.fstat(fd).st_ino == inode:
                # Keep the descriptor allocated, because the object that owns it closes it later.
                devnull = os.open(os.devnull, os.O_RDWR)
                os.dup2(devnull, fd, inheritable=False)
                os.close(devnull)


register_at_fork(after_in_child=_close_files)
