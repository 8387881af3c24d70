"""Reads streams by cursor, without polling, and over a failover.

A replica that becomes the primary may lack the last entries, and its clock may be behind: then it gives new entries
smaller ids than those that a reader has seen. So after each change of the connection a cursor steps back to the last
entry that the reader has seen and that this server has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import takewhile

from streammesh.store.store import BLOCK, Store

#: How many ids of entries are remembered: a failover that loses more may hide new ones.
SEEN = 100


class Tail:
    """Reads streams on a connection of its own, which the server knows as ``role``.

    ``cursors``: stream -> id of the last entry that was seen ('0-0': none). The caller moves them on.
    """

    def __init__(self, store: Store, role: str, cursors: dict[str, str]) -> None:
        self.cursors = cursors
        self.link = store.link(role)
        self._store = store
        #: Stream -> ids of the last entries that came.
        self._seen: dict[str, deque[str]] = {}
        #: Since when there is the connection by which the cursors were checked (monotonic).
        self._checked = 0.0

    async def next(
        self, count: int = 100, seconds: float = BLOCK, streams: Iterable[str] | None = None
    ) -> list[tuple[str, str, list[str]]]:
        """(stream, id, fields and values) of the entries behind the cursors, ``count`` of each stream at most; none
        when none has come for so many ``seconds``. ``streams`` are those to be read, if not all.

        Raises MeshError, also where one of the keys holds another type.
        """
        names = list(self.cursors if streams is None else streams)
        while True:
            if self._checked != self.link.since and self._store.genuine:
                await self._step_back(names)
            after = [*names, *(self.cursors[name] for name in names)]
            block = ("BLOCK", max(1, int(seconds * 1000)))
            words = ("XREAD", "COUNT", count, *block, "STREAMS", *after)
            got = await self._store.command(*words, link=self.link, timeout=seconds + 3)
            if not got and not self._store.genuine:
                # fakeredis ends a blocking read with COUNT too early, without entries.
                got = await self._store.command("XREAD", "COUNT", count, "STREAMS", *after, link=self.link)
            if all(self.cursors[name] == "0-0" for name in names):
                self._checked = self.link.since
            # Else the connection broke meanwhile, and the next one may have led to another server.
            if self._checked == self.link.since or not self._store.genuine:
                for stream, entries in got or ():
                    self._seen.setdefault(stream, deque(maxlen=SEEN)).extend(entry for entry, _ in entries)
                return [(stream, entry, flat) for stream, entries in got or () for entry, flat in entries]

    async def _step_back(self, names: Iterable[str]) -> None:
        """Go back to the last entry that was seen and that this server has: all behind that is new."""
        for name in names:
            cursor, seen = self.cursors[name], self._seen.setdefault(name, deque(maxlen=SEEN))
            if cursor == "0-0":
                continue
            first = min((cursor, *seen), key=place)
            there = await self._store.command("XRANGE", name, first, cursor, link=self.link)
            known = list(takewhile({cursor, *seen}.__contains__, (entry for entry, _ in there)))
            if not known:
                known = [
                    entry
                    for entry, _ in await self._store.command(
                        "XREVRANGE", name, f"({there[0][0]}" if there else "+", "-", "COUNT", 1, link=self.link
                    )
                ]
            self.cursors[name] = min(cursor, known[-1] if known else "0-0", key=place)
        self._checked = self.link.since


def place(entry: str) -> tuple[int, ...]:
    """An entry's id, in a form that can be compared."""
    return tuple(map(int, entry.split("-")))
