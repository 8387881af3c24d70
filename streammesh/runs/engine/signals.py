"""The signals of a run: those that came and wait for their reader, and the readers that wait for one."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

from streammesh.runs.engine.effects import Effect
from streammesh.wire import codec

__all__ = ["Signals"]


#: The most names of unread signals that the head of a run tells.
TOLD = 100


class Signals:
    """Signals by name, each handed out once, in the order in which they came; so are the readers of one name served."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._unread: dict[str, deque[Any]] = {}
        self._readers: list[tuple[str, asyncio.Future[Any]]] = []
        #: Whether others are unread than the head of the run tells.
        self._changed = False

    async def next(self, name: str) -> Any:
        """The payload of the next signal ``name``: of one that came before, or the next to come."""
        waiting = self._unread.get(name)
        if waiting:
            self._changed = True
            payload = waiting.popleft()
            if not waiting:
                del self._unread[name]
            return payload
        reader = name, self._loop.create_future()
        self._readers.append(reader)
        try:
            return await reader[1]
        finally:
            if reader in self._readers:
                self._readers.remove(reader)

    def awaited(self, name: str) -> bool:
        """Whether a reader would get a signal ``name`` at once."""
        return any(wanted == name and not future.done() for wanted, future in self._readers)

    def deliver(self, name: str, payload: Any) -> None:
        """Give it to the first reader of that name; it waits when there is none."""
        for reader in self._readers:
            if reader[0] == name and not reader[1].done():
                self._readers.remove(reader)
                reader[1].set_result(payload)
                return
        self._changed = True
        self._unread.setdefault(name, deque()).append(payload)

    def wanted(self) -> list[str]:
        """The names that readers wait for."""
        return sorted({name for name, _ in self._readers})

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
