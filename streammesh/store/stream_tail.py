"""Follows streams with blocking reads, across failovers.

A promoted replica can lack the latest entries and have a slower clock. Its new entries can then have smaller IDs than a
reader has already seen. After each reconnect, the cursor therefore rewinds to the last entry that both sides have.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import takewhile

from streammesh.store.link import Link, Reply
from streammesh.store.store import LONGEST_READ_S, Store

#: If a failover loses more entries than this, the reader can miss new ones.
REMEMBERED_IDS = 100

Entry = tuple[str, str, list[str]]


class Tail:
    """Reads streams on a dedicated connection named after ``role``, or on a given one.

    ``cursors`` maps each stream to the ID of the last entry seen, or '0-0'. The caller advances them.
    """

    def __init__(self, store: Store, role: str | Link, cursors: dict[str, str]) -> None:
        self.cursors = cursors
        self.link = store.link(role) if isinstance(role, str) else role
        self._store = store
        #: Stream -> IDs of the most recent entries.
        self._seen: dict[str, deque[str]] = {}
        #: The creation time of the connection on which the cursors were last verified.
        self._checked = 0.0

    async def next(
        self, count: int = 100, seconds: float = LONGEST_READ_S, streams: Iterable[str] | None = None
    ) -> list[Entry]:
        """Return up to ``count`` new entries per stream as (stream, ID, flat fields), waiting up to ``seconds``.

        ``streams`` selects a subset of the streams. Raises MeshError, including for a key of the wrong type.
        """
        names = list(self.cursors if streams is None else streams)
        while True:
            await self.check(names)
            reply = await read_after(self._store, self.link, {n: self.cursors[n] for n in names}, count, seconds)
            # If the link reconnected during the read, it may have reached another server, so rewind and read again.
            if self.is_checked(names):
                return [entry for stream, entries in reply for entry in self.remember(stream, entries)]

    def is_checked(self, names: Iterable[str]) -> bool:
        """Return whether the cursors of these streams are valid on the current connection."""
        if all(self.cursors[name] == "0-0" for name in names):
            self._checked = self.link.since
        return self._checked == self.link.since or not self._store.is_real_server

    def remember(self, stream: str, entries: list[tuple[str, list[str]]]) -> list[Entry]:
        """Record the entries that follow a stream's cursor, and return them as `next` does."""
        if not self._seen.get(stream):
            # A failover may lose every entry that follows the first cursor.
            self._seen[stream] = deque([self.cursors[stream]], REMEMBERED_IDS)
        self._seen[stream].extend(entry for entry, _ in entries)
        return [(stream, entry, flat) for entry, flat in entries]

    async def check(self, names: list[str]) -> None:
        """After a reconnect, move each cursor back to the last seen entry that this server has."""
        if self.is_checked(names):
            return
        for name in names:
            cursor, seen = self.cursors[name], self._seen.setdefault(name, deque(maxlen=REMEMBERED_IDS))
            if cursor == "0-0":
                continue
            first = min((cursor, *seen), key=place)
            stored = await self._store.command("XRANGE", name, first, cursor, link=self.link)
            known = list(takewhile({cursor, *seen}.__contains__, (entry for entry, _ in stored)))
            if not known:
                known = [
                    entry
                    for entry, _ in await self._store.command(
                        "XREVRANGE", name, f"({stored[0][0]}" if stored else "+", "-", "COUNT", 1, link=self.link
                    )
                ]
            self.cursors[name] = min(cursor, known[-1] if known else "0-0", key=place)
        self._checked = self.link.since


async def read_after(store: Store, link: Link, cursors: dict[str, str], count: int, seconds: float) -> Reply:
    """Run one blocking XREAD, and return (stream, entries) pairs."""
    after, block = ("STREAMS", *cursors, *cursors.values()), max(1, int(seconds * 1000))
    reply = await store.command("XREAD", "COUNT", count, "BLOCK", block, *after, link=link, timeout=seconds + 3)
    if not reply and not store.is_real_server:
        # fakeredis ends a blocking read with COUNT too early, without entries.
        reply = await store.command("XREAD", "COUNT", count, *after, link=link)
    return reply or ()


def place(entry: str) -> tuple[int, ...]:
    """Convert a stream entry ID to a sortable tuple."""
    return tuple(map(int, entry.split("-")))
