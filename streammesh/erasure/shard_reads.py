"""Paged reads of a whole shard. Unlike the reads behind listings, they never take an error for an empty key."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, TypeVar

from streammesh.store.lenient_replies import entries_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

_T = TypeVar("_T")


def batches(items: Iterable[_T], size: int = 1000) -> list[list[_T]]:
    listed = list(items)
    return [listed[start : start + size] for start in range(0, len(listed), size)]


class ShardReads:
    """Reads the keys of one shard. A name is a key without the shard's prefix."""

    def __init__(self, store: Store, keys: Keys, shard: int) -> None:
        self._store = store
        self.shard = shard
        self.prefix = keys.prefix(shard)

    async def names(self, *starts: str) -> AsyncIterator[list[str]]:
        """Yield the names of all keys that begin with one of ``starts``, in pages. A name can occur twice."""
        # A pattern has no alternatives, but the letters that can be at each position exclude most other keys.
        classes = "".join(f"[{''.join(set(letters))}]" for letters in zip(*(text[:3] for text in starts), strict=False))
        cursor = "0"
        while True:
            cursor, keys = await self._store.command("SCAN", cursor, "MATCH", f"{self.prefix}{classes}*", "COUNT", 1000)
            yield [name for key in keys if (name := key.removeprefix(self.prefix)).startswith(starts)]
            if str(cursor) == "0":
                return

    async def newest(self, names: Iterable[str]) -> list[str]:
        """Return the ID of each stream's newest entry, or ''."""
        calls = (["XREVRANGE", "+", "-", 1, "[]", *some] for some in batches(names, 100))
        pages = [page for args in calls for page in await self._store.run("erase_entries", [self.prefix], args)]
        return [page[0][0] if page else "" for page in pages]

    async def entries(self, name: str, *fields: str) -> AsyncIterator[list[tuple[str, dict[str, str]]]]:
        """Yield the entries that a stream has now, in pages. They have only ``fields``."""
        start, (end,) = "-", await self.newest([name])
        while end and start != f"({end}":
            args = ["XRANGE", start, end, 100, json.dumps(fields), name]
            yield (page := entries_of((await self._store.run("erase_entries", [self.prefix], args))[0]))
            start = f"({page[-1][0] if page else end}"

    async def members(self, key: str, first: str, last: str) -> list[str]:
        """Return the members of an index from ``first`` up to, but not including, ``last``."""
        found: list[str] = []
        start = f"[{first}"
        while True:
            (page,) = await self.replies([("ZRANGE", key, start, f"({last}", "BYLEX", "LIMIT", 0, 1000)])
            found += page or ()
            if len(page or ()) < 1000:
                return found
            start = f"({page[-1]}"

    async def replies(self, commands: Iterable[Sequence[Any]]) -> list[Any]:
        """Run commands in one round trip. A key of the wrong type gives None, and any other error is raised."""
        replies = await self._store.commands(commands)
        for reply in replies:
            if isinstance(reply, Exception) and "WRONGTYPE" not in str(reply):
                raise self._store.translate(reply) from reply
        return [None if isinstance(reply, Exception) else reply for reply in replies]
