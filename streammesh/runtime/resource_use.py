"""Tracks the calls that use an agent's resources, and makes them take turns.

A use lasts until its call has returned and the threads of that call have ended. A resource never has more uses than
turns, and is not closed under a thread.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from contextvars import ContextVar

from streammesh.runtime.task_control_exceptions import Retry

#: The delay of a task that is handed back because no turn is in sight. It may be addressed to this agent.
STALLED_RETRY_S = 1.0
#: The note on the cancellation of a call that was still waiting.
NOT_STARTED = "the call was still waiting for its turn"

current_use: ContextVar[ResourceUse | None] = ContextVar("streammesh_resource_use", default=None)

_log = logging.getLogger("streammesh.agent")


class NoTurn(Retry):
    """Hands back a task that had better wait for another agent."""


class ResourceTurns:
    """Admits ``count`` uses of the resource ``name`` at a time, in the order of their arrival."""

    def __init__(self, name: str, count: int) -> None:
        self.name = name
        self.count = count
        self.holders: set[ResourceUse] = set()
        self._waiting: dict[ResourceUse, asyncio.Future[None]] = {}
        self.is_open = True
        self.draining = False
        #: Called when the last free turn is taken, and when a turn is returned or the resource opens.
        self.on_busy: list[Callable[[], None]] = []
        self.on_release: list[Callable[[], None]] = []

    @property
    def busy(self) -> bool:
        """Whether a new use would wait."""
        return not self.is_open or len(self.holders) >= self.count

    @property
    def stalled(self) -> bool:
        """Whether that wait has no bound, because the resource is not open or abandoned threads have every turn."""
        return not self.is_open or sum(use.abandoned for use in self.holders.copy()) >= self.count

    async def take(self, use: ResourceUse) -> None:
        """Wait for a turn. Raises NoTurn, but only for a task."""
        turn = self._waiting[use] = asyncio.get_running_loop().create_future()
        try:
            self.update()
            await turn
        except asyncio.CancelledError as error:
            error.add_note(NOT_STARTED)
            raise
        finally:
            del self._waiting[use]

    def release(self, use: ResourceUse) -> None:
        """Return the turn of ``use``, if it has one."""
        if use in self.holders:
            self.holders.remove(use)
            self.update(released=True)

    def set_open(self, is_open: bool) -> None:
        """Start or stop admitting uses."""
        if is_open != self.is_open:
            self.is_open = is_open
            self.update(released=is_open)

    def drain(self) -> None:
        """Hand back the tasks that wait, now and later."""
        self.draining = True
        self.update()

    def update(self, *, released: bool = False) -> None:
        """Admit or hand back the waiting uses."""
        hand_back = self.draining or self.stalled
        for use, turn in self._waiting.items():
            if turn.done():
                continue
            if not self.busy:
                self.holders.add(use)
                turn.set_result(None)
            elif not hand_back:
                break
            elif use.is_task:
                turn.set_exception(NoTurn(0 if self.draining else STALLED_RETRY_S, f"it got no turn of {self.name}"))
        for callback in self.on_release if released else self.on_busy if self.busy else ():
            callback()


class ResourceUse:
    """One call's use of the resources of ``lifespans``. It is in ``active`` from its start to its end.

    All uses must list their ``turns`` in the same order, or they could deadlock.
    """

    def __init__(
        self, lifespans: Collection[object], turns: Sequence[ResourceTurns], active: set[ResourceUse], *, is_task: bool
    ) -> None:
        self.lifespans = lifespans
        self.turns = turns
        self.is_task = is_task
        #: Each thread adds a token before it checks that its call is still wanted.
        self.threads: set[object] = set()
        self.abandoned = False
        self._returned = False
        self._active = active
        self._loop = asyncio.get_running_loop()

    async def __aenter__(self) -> None:
        try:
            for turns in self.turns:
                await turns.take(self)
        except BaseException:
            self._end()
            raise
        self._active.add(self)
        current_use.set(self)

    async def __aexit__(self, *_: object) -> None:
        current_use.set(None)
        self._returned = True
        self.abandon()
        self._end()

    def abandon(self) -> None:
        """Record that nothing waits for the threads that are still running."""
        if self.threads and not self.abandoned:
            self.abandoned = True
            for turns in self.turns:
                _log.warning("an abandoned thread still uses %s, and keeps its turn until it returns", turns.name)
                turns.update()

    def thread_ended(self, token: object) -> None:
        """Remove a token from `threads`. Safe to call from any thread."""
        self.threads.discard(token)
        if self._returned:
            # If the loop is closed, nothing is waiting.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._end)

    def _end(self) -> None:
        if not self.threads:
            self._active.discard(self)
            for turns in self.turns:
                turns.release(self)
