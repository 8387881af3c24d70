"""Keeps a fork from interrupting a host name lookup.

The C library holds locks during a lookup. A child that inherits them blocks forever in its own first lookup.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TypeVar

from streammesh.posix_features import register_at_fork

T = TypeVar("T")

#: A fork waits this long at most, because a name server may not answer.
MAX_FORK_DELAY_S = 1.0

#: Held during a fork, so that no lookup starts.
_gate = threading.Lock()
_forking = threading.local()
#: The threads that are looking up a name.
_busy: set[int] = set()


def between_forks(look_up: Callable[[], T]) -> T:
    """Call ``look_up``, and make a fork in another thread wait for it."""
    thread = threading.get_ident()
    with _gate:
        _busy.add(thread)
    try:
        return look_up()
    finally:
        _busy.discard(thread)


def _before_fork() -> None:
    until = time.monotonic() + MAX_FORK_DELAY_S
    _forking.holds_gate = _gate.acquire(timeout=MAX_FORK_DELAY_S)
    while _busy and time.monotonic() < until:
        time.sleep(0.001)


def _after_fork_in_parent() -> None:
    if getattr(_forking, "holds_gate", False):
        _forking.holds_gate = False
        _gate.release()


def _after_fork_in_child() -> None:
    global _gate
    _gate, _forking.holds_gate = threading.Lock(), False
    _busy.clear()


register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
