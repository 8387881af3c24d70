"""The signals of a run: those that came and wait for their reader, and the readers that wait for one."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from streammesh.runs.engine.cpython.asyncio_tasks import RunTask
from streammesh.runs.engine.lifecycle import ContinueAsNew
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec

#: The most names of unread signals that the head of a run tells.
TOLD = 100


def unread_effect(counts: Mapping[str, int]) -> Effect:
    """The effect that tells the head of a run how many signals of each name nobody has read."""
    return Effect("unread", "", (codec.encode(dict(islice(counts.items(), TOLD))),))


class _Reader(NamedTuple):
    name: str
    future: asyncio.Future[Any]
    #: Whether it may read while signals are kept for the next life.
    leaves: bool


class Signals:
    """Signals by name, each handed out once, in the order in which they came; so are the readers of one name served."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._unread: dict[str, deque[Any]] = {}
        self._readers: list[_Reader] = []
        #: Whether others are unread than the head of the run tells.
        self._changed = False
        #: While the workflow leaves its blocks to go on as new: the number of the last task from before, and the paths
        #: of the commands that it and the later tasks have given since.
        self._before: int | None = None
        self._cleanup: set[str] = set()
        self._released: list[asyncio.Future[None]] = []

    async def next(self, name: str) -> Any:
        """The payload of the next signal ``name``: of one that came before, or the next to come."""
        leaves = self.kept and self._leaves()
        if name in self._unread and (leaves or not self.kept):
            return self._take(name)
        reader = _Reader(name, self._loop.create_future(), leaves)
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
            if one.name == name and not one.future.done() and (one.leaves or not self.kept):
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

    # -- between `continue_as_new` and the end of the workflow

    @property
    def kept(self) -> bool:
        """Whether signals are kept for the next life."""
        return self._before is not None

    def keep(self, last: int) -> None:
        """The workflow goes on as new, with an input that is fixed: what its other tasks, those up to the number
        ``last``, read from now on would be lost."""
        self._before, self._cleanup = last, set()

    def gives(self, path: str) -> None:
        """The current task gives a command while signals are kept."""
        if self._leaves():
            self._cleanup.add(path)

    def _leaves(self) -> bool:
        """Whether the current task is at work for the blocks that the workflow leaves. Where that does not go on as new
        after all, as when it has caught an error of its `finally`, the others read again."""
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
        """Whether the blocks wait for a signal or for one of the ``open`` commands themselves, and so not, or not yet,
        for one of the other tasks."""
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
        """Wait while signals are kept for the next life."""
        if self.kept:
            self._released.append(future := self._loop.create_future())
            await future

    # -- for the head of the run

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
        return [unread_effect({name: len(payloads) for name, payloads in islice(self._unread.items(), TOLD)})]

    def clear(self) -> None:
        """Forget the readers, without a notification, and what nobody has read."""
        self._readers.clear()
        self._unread.clear()
        self._released.clear()
