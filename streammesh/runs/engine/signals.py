"""Buffers a run's signals and delivers them to the tasks that wait for them."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from streammesh.runs.engine.cpython.asyncio_tasks import RunTask
from streammesh.runs.engine.lifecycle import ContinueAsNew
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec

#: The most signal names whose unread counts are stored in the run's record.
MAX_REPORTED_NAMES = 100


def unread_effect(counts: Mapping[str, int]) -> Effect:
    """Return the effect that stores the counts of unread signals in the run's record."""
    return Effect("unread", "", (codec.encode(dict(islice(counts.items(), MAX_REPORTED_NAMES))),))


def left_effect(counts: Mapping[str, int], idle: Collection[str]) -> Effect:
    """Return the effect with which a run's last commit passes on or reports its unread signals."""
    return Effect("left", "", (codec.encode(dict(counts)), codec.encode([name for name in counts if name in idle])))


class _SignalWaiter(NamedTuple):
    name: str
    future: asyncio.Future[Any]
    #: Whether it may read while signals are kept for the next generation.
    leaves: bool


class Signals:
    """Delivers each signal once. Signals and readers of the same name are both served in order."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        #: The Unix time at which the last signal that has arrived was sent.
        self.last_sent = 0.0
        self._unread: dict[str, deque[Any]] = {}
        self._readers: list[_SignalWaiter] = []
        #: The names whose last wait got no signal, so the workflow would have read another one.
        self.idle: set[str] = set()
        #: Whether the counts of unread signals have changed since the last commit.
        self._changed = False
        #: During continue-as-new: the number of the last earlier task, and the paths of the cleanup's commands.
        self._before: int | None = None
        self._cleanup: set[str] = set()
        self._released: list[asyncio.Future[None]] = []

    async def next(self, name: str) -> Any:
        """Return the payload of the oldest unread signal called ``name``, waiting if necessary."""
        leaves = self.kept and self._leaves()
        if name in self._unread and (leaves or not self.kept):
            return self._take(name)
        reader = _SignalWaiter(name, self._loop.create_future(), leaves)
        self._readers.append(reader)
        self.idle.add(name)
        try:
            return await reader.future
        finally:
            if reader in self._readers:
                self._readers.remove(reader)

    def _take(self, name: str) -> Any:
        self._changed = True
        self.idle.discard(name)
        payload = self._unread[name].popleft()
        if not self._unread[name]:
            del self._unread[name]
        return payload

    def _reader(self, name: str) -> _SignalWaiter | None:
        for reader in self._readers:
            if reader.name == name and not reader.future.done() and (reader.leaves or not self.kept):
                return reader
        return None

    def awaited(self, name: str) -> bool:
        """Return whether a reader is waiting for the signal ``name``."""
        return self._reader(name) is not None

    def has(self, name: str) -> bool:
        """Return whether a signal is buffered."""
        return name in self._unread

    def note_sleep(self) -> None:
        """A workflow that sleeps after its last read, as in a cool-down, may ignore further signals on purpose."""
        self.idle.intersection_update(self.wanted())

    def deliver(self, name: str, payload: Any) -> None:
        """Give a signal to its first reader, or buffer it."""
        if (reader := self._reader(name)) is not None:
            self._readers.remove(reader)
            self.idle.discard(name)
            reader.future.set_result(payload)
            return
        self._changed = True
        self._unread.setdefault(name, deque()).append(payload)

    # -- between `continue_as_new` and the end of the workflow

    @property
    def kept(self) -> bool:
        """Whether signals are being kept for the next generation."""
        return self._before is not None

    def keep(self, last: int) -> None:
        """Stop the existing tasks, numbered up to ``last``, from reading signals that continue-as-new would lose."""
        self._before, self._cleanup = last, set()

    def gives(self, path: str) -> None:
        """Note that the current task issues a command while signals are kept."""
        if self._leaves():
            self._cleanup.add(path)

    def _leaves(self) -> bool:
        """Return whether the current task is running the cleanup of continue-as-new.

        If the workflow is no longer continuing as new, for example after catching an error, all tasks may read again.
        """
        task = asyncio.current_task()
        if not isinstance(task, RunTask) or task.scope.path:
            return isinstance(task, RunTask) and hash(task) > (self._before or 0)
        error = sys.exception()
        while error is not None and not isinstance(error, ContinueAsNew):
            error = error.__context__
        if error is None:
            self.release()
        return error is not None

    def is_left_alone(self, open: Iterable[str]) -> bool:
        """Return whether the cleanup waits for its own signal or ``open`` command, and not for another task."""
        return any(reader.leaves for reader in self._readers) or not self._cleanup.isdisjoint(open)

    def release(self) -> None:
        """Let all tasks read again."""
        self._before = None
        for reader in [*self._readers]:
            if reader.name in self._unread and not reader.future.done():
                self.deliver(reader.name, self._take(reader.name))
        while self._released:
            if not (future := self._released.pop(0)).done():
                future.set_result(None)

    async def released(self) -> None:
        """Wait until signals are no longer kept for the next generation."""
        if self.kept:
            self._released.append(future := self._loop.create_future())
            await future

    # -- for the run's record

    def wanted(self) -> list[str]:
        """Return the names that readers are waiting for."""
        return sorted({reader.name for reader in self._readers})

    def count(self) -> int:
        """Count the awaited names. Updates do not count, because a release may add or remove handlers."""
        return sum(not name.startswith("update ") for name in self.wanted())

    def unread(self) -> Iterator[tuple[str, Any]]:
        """Yield the name and payload of each unread signal."""
        return ((name, payload) for name, payloads in self._unread.items() for payload in payloads)

    def news(self) -> list[Effect]:
        """Return the effect that updates the counts of unread signals, if they have changed."""
        if not self._changed:
            return []
        self._changed = False
        return [
            unread_effect({name: len(payloads) for name, payloads in islice(self._unread.items(), MAX_REPORTED_NAMES)})
        ]

    def left(self) -> list[Effect]:
        """Return the effect for the run's last commit, if signals are unread."""
        return [left_effect(Counter(name for name, _ in self.unread()), self.idle)] if self._unread else []

    def clear(self) -> None:
        """Discard all readers and unread signals."""
        self._readers.clear()
        self._unread.clear()
        self._released.clear()
