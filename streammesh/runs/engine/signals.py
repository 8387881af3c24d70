"""The signals of a run: those that came and wait for their reader, and the readers that wait for one."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from streammesh.runs.engine.effects import ContinueAsNew, Effect
from streammesh.wire import codec

__all__ = ["Signals"]


#: The most names of unread signals that the head of a run tells.
TOLD = 100


class _Reader(NamedTuple):
    name: str
    future: asyncio.Future[Any]
    #: The id of its task: a parked run is freed at once only where nothing refers to its tasks.
    task: int


class Signals:
    """Signals by name, each handed out once, in the order in which they came; so are the readers of one name served."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._unread: dict[str, deque[Any]] = {}
        self._readers: list[_Reader] = []
        #: Whether others are unread than the head of the run tells.
        self._changed = False
        #: The id of the task that has asked to go on as new, and is leaving its blocks: only it may read.
        self.kept_for: int | None = None
        self._released: list[asyncio.Future[None]] = []

    async def next(self, name: str) -> Any:
        """The payload of the next signal ``name``: of one that came before, or the next to come."""
        self.check_kept()
        task = id(asyncio.current_task())
        if name in self._unread and self.kept_for in (None, task):
            return self._take(name)
        reader = _Reader(name, self._loop.create_future(), task)
        self._readers.append(reader)
        try:
            return await reader.future
        finally:
            if reader in self._readers:
                self._readers.remove(reader)

    def _take(self, name: str) -> Any:
        self._changed = True
        payload = self._unread[name].popleft()
        if not self._unread[name]:
            del self._unread[name]
        return payload

    def _reader(self, name: str) -> _Reader | None:
        for one in self._readers:
            if one.name == name and not one.future.done() and self.kept_for in (None, one.task):
                return one
        return None

    def awaited(self, name: str) -> bool:
        """Whether a reader would get a signal ``name`` at once."""
        return self._reader(name) is not None

    def deliver(self, name: str, payload: Any) -> None:
        """Give it to the first reader of that name; it waits when there is none."""
        if (reader := self._reader(name)) is not None:
            self._readers.remove(reader)
            reader.future.set_result(payload)
            return
        self._changed = True
        self._unread.setdefault(name, deque()).append(payload)

    def keep(self) -> None:
        """The current task goes on as new, with an input that is fixed: what others read from now on would be lost."""
        self.kept_for = id(asyncio.current_task())

    def check_kept(self) -> None:
        """Where that task does not go on as new after all, as when it has caught an error of its `finally`, the others
        read again."""
        if self.kept_for is None or self.kept_for != id(asyncio.current_task()):
            return
        error = sys.exception()
        while error is not None and not isinstance(error, ContinueAsNew):
            error = error.__context__
        if error is None:
            self.kept_for = None
            for reader in [*self._readers]:
                if reader.name in self._unread and not reader.future.done():
                    self.deliver(reader.name, self._take(reader.name))
            while self._released:
                if not (future := self._released.pop(0)).done():
                    future.set_result(None)

    async def released(self) -> None:
        """Wait while signals are kept for the next life."""
        if self.kept_for is not None:
            self._released.append(future := self._loop.create_future())
            await future

    def wanted(self) -> list[str]:
        """The names that readers wait for."""
        return sorted({reader.name for reader in self._readers})

    def count(self) -> int:
        """For how many names readers wait, without those of updates: a release may add and remove these."""
        return sum(not name.startswith("update ") for name in self.wanted())

    def unread(self) -> Iterator[tuple[str, Any]]:
        """Name and payload of each signal that nobody has read."""
        return ((name, payload) for name, payloads in self._unread.items() for payload in payloads)

    def news(self) -> list[Effect]:
        """Tells the head of the run how many signals of each name nobody has read, where that has changed."""
        if not self._changed:
            return []
        self._changed = False
        counts = {name: len(payloads) for name, payloads in islice(self._unread.items(), TOLD)}
        return [Effect("unread", "", (codec.encode(counts),))]

    def clear(self) -> None:
        """Forget the readers, without a notification, and what nobody has read."""
        self._readers.clear()
        self._unread.clear()
        self._released.clear()
        self.kept_for = None
