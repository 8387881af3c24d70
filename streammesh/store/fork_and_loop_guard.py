"""Binds a client to its process and event loop. Using it elsewhere would hang, so it raises an error instead."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import NoReturn

from streammesh.errors import ConfigError, note_error_text
from streammesh.posix_features import register_at_fork
from streammesh.runtime.protected_tasks import agent_loop

_FORKED = (
    "this mesh was opened in process {parent} and cannot be used in its forked child {child}; after the fork, call "
    "open() again or create a new client with Mesh.connect(…)"
)
_LOOP_CLOSED = (
    "this mesh was opened in an event loop that has ended; call `await mesh.open()` again, open a Mesh in each "
    "asyncio.run(…), or use streammesh.sync.Mesh in synchronous code"
)
_OTHER_LOOP = (
    "this mesh was opened in another event loop, which is still running; use it in that loop, or open a separate Mesh "
    "in each loop"
)


def uncopied(_: object) -> NoReturn:
    """Raise TypeError. Clients use this as ``__reduce__``, because their connections cannot be copied."""
    note_error_text()
    raise TypeError(
        "cannot copy or pickle a Mesh, or an object that contains one, because it holds connections; pass the URL and "
        "the task or run IDs instead, and call Mesh.connect(…) where you need them"
    )


class ProcessGuard:
    """Remembers the process and event loop in which it was created."""

    __slots__ = ("_loop", "_process")

    def __init__(self) -> None:
        self._process = os.getpid()
        self._loop = asyncio.get_running_loop()

    def check(self) -> None:
        """Raise ConfigError in any other process or event loop."""
        self.check_process()
        if asyncio.get_running_loop() is not self._loop:
            raise ConfigError(_LOOP_CLOSED if self._loop.is_closed() else _OTHER_LOOP)

    def check_process(self) -> None:
        """Raise ConfigError in a forked child."""
        pid = os.getpid()
        if pid != self._process:
            raise ConfigError(_FORKED.format(parent=self._process, child=pid))

    @property
    def gone(self) -> bool:
        """True in a forked child or after the loop has closed, when the loop can never be used again."""
        return os.getpid() != self._process or self._loop.is_closed()


def _stop_inherited_loop() -> None:
    """Make a handler's forked child exit if it returns to its copy of the agent's event loop."""
    loop = agent_loop.get()
    if loop is not None:
        # Raised for a closed loop, or in debug mode for another thread's loop. Neither runs in the child.
        with suppress(RuntimeError):
            loop.call_soon(os._exit, 0)


register_at_fork(after_in_child=_stop_inherited_loop)
