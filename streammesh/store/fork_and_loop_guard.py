"""Ties a client to its process and event loop. In another one it would wait for ever, so it is refused there."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import NoReturn

from streammesh.errors import ConfigError
from streammesh.runtime.protected_tasks import agent_loop

_FORKED = (
    "this mesh was opened in process {parent}, and this is its child {child}, which a fork made without its "
    "connections; open one after the fork, in the child: Mesh.connect(…).open(), or open() of this one once more"
)
_ENDED = (
    "this mesh was opened in an event loop that has ended; open a Mesh in each asyncio.run(…), or this one once more "
    "there (await mesh.open()), or use streammesh.sync.Mesh in plain code"
)
_OTHER = (
    "this mesh was opened in another event loop, which is still at work; use it there, or open a Mesh of its own "
    "in each loop"
)


def uncopied(_: object) -> NoReturn:
    """The ``__reduce__`` of a client: a copy, or a pickled one, would have no connections. Raises TypeError."""
    raise TypeError(
        "a Mesh, or what holds one, cannot be copied or pickled: its connections belong to it and to this process; "
        "pass on its URL and the ids of tasks and runs, and call Mesh.connect(…) there"
    )


class ProcessGuard:
    """The process and the event loop in which it is made."""

    __slots__ = ("_loop", "_process")

    def __init__(self) -> None:
        self._process = os.getpid()
        self._loop = asyncio.get_running_loop()

    def check(self) -> None:
        """Raise ConfigError, which says the cure, in any other process or loop."""
        self.check_process()
        if asyncio.get_running_loop() is not self._loop:
            raise ConfigError(_ENDED if self._loop.is_closed() else _OTHER)

    def check_process(self) -> None:
        """Raise ConfigError in a process made by a fork."""
        here = os.getpid()
        if here != self._process:
            raise ConfigError(_FORKED.format(parent=self._process, child=here))

    @property
    def gone(self) -> bool:
        """Whether the loop can never be used here again: this process is a fork, or the loop has ended."""
        return os.getpid() != self._process or self._loop.is_closed()


def _end_in_its_turn() -> None:
    """In a fork that an agent's handler made:
    it may do its work, but its copy of the agent's loop ends it when that runs on."""
    loop = agent_loop.get()
    if loop is not None:
        # Raised for a closed loop, and in debug mode for a loop of another thread: neither runs on in the fork.
        with suppress(RuntimeError):
            loop.call_soon(os._exit, 0)


os.register_at_fork(after_in_child=_end_in_its_turn)
