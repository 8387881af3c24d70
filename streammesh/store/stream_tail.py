"""Follows streams with blocking reads, across failovers.

A promoted replica can lack the latest entries and have a slower clock. Its new entries can then have smaller IDs than a
reader has already seen. After each reconnect, the cursor therefore rewinds to the last entry that both sides have.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import takewhile

from streammesh.store.store import LONGEST_READ_S, Store

#: If a failover loses more entries than this, the reader can miss new ones.
REMEMBERED_IDS = 100


class Tail:
    """Reads streams on a dedicated connection named after ``role``.

    ``cursors`` maps each stream to the ID of the last entry seen, or '0-0'. The caller advances them.
    """

    def __init__(self, store: Store, role: str, cursors: dict[str, str]) -> None:
        self.cursors = cursors
        self.link = store.link(role)
        self._store = store
        #: Stream -> IDs of the most recent entries.
        self._seen: dict[str, deque[str]] = {}
        #: The creation time of the connection on which the cursors were last verified.
        self._checked = 0.0

    async def next(
        self, count: int = 100, seconds: float = LONGEST_READ_S, streams: Iterable[str] | None = None
    ) -> list[tuple[str, str, list[str]]]:
        """Return up to ``count`` new entries per stream as (stream, ID, flat fields), waiting up to ``seconds``.

        ``streams`` selects a subset of the streams. Raises MeshError, including for a key of the wrong type.
        """
        names = list(self.cursors if streams is None else streams)
        while True:
            if self._checked != self.link.since and self._store.is_real_server:
                await self._rewind(names)
            after = [*names, *(self.cursors[name] for name in names)]
            block = ("BLOCK", max(1, int(seconds * 1000)))
            command = ("XREAD", "COUNT", count, *block, "STREAMS", *after)
            reply = await self._store.command(*command, link=self.link, timeout=seconds + 3)
            if not reply and not self._store.is_real_server:
                # fakeredis ends a blocking read with COUNT too early, without entries.
                reply = await self._store.command("XREAD", "COUNT", count, "STREAMS", *after, link=self.link)
            if all(self.cursors[name] == "0-0" for name in names):
                self._checked = self.link.since
            # If the link reconnected during the read, it may have reached another server, so rewind and read again.
            if self._checked == self.link.since or not self._store.is_real_server:
                for stream, entries in reply or ():
                    if not self._seen.get(stream):
                        # A failover may lose every entry that follows the first cursor.
                        self._seen[stream] = deque([self.cursors[stream]], REMEMBERED_IDS)
                    self._seen[stream].extend(entry for entry, _ in entries)
                return [(stream, entry, flat) for stream, entries in reply or () for entry, flat in entries]

    async def _rewind(self, names: Iterable[str]) -> None:
        """Move each cursor back to the last seen entry that this server has. Everything after it is new."""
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


def place(entry: str) -> tuple[int, ...]:
    """Convert a stream entry ID to a sortable tuple."""
    return tuple(map(int, entry.split("-")))
