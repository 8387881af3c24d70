"""Dead letters: tasks that could not be done, kept with payload and cause until somebody replays or removes them."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Any

from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.names import new_id
from streammesh.wire.text_checks import plain

#: The most letters that one call reads.
AT_ONCE = 1000


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """One dead letter. ``entry`` is its place in the stream ``{mesh}:dead:<capability>`` of ``shard``.

    ``reason`` is a word (`attempts`, `poison`, `invalid_payload`, `agent_died` …), ``error`` the text of the last
    error.
    """

    shard: int
    capability: str
    entry: str
    id: str
    payload: str
    reason: str
    error: str
    attempts: int
    agent: str
    at: str


class DeadLetters:
    """The dead letters of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def counts(self) -> dict[str, int]:
        """Capability -> number of dead letters, only where there are any."""
        counts: dict[str, int] = {}
        for shard in range(self._keys.shards):
            names = await self._filled(shard)
            lengths = await self._store.commands([("XLEN", self._keys.dead(name, shard)) for name in names])
            for name, length in zip(names, lengths, strict=True):
                if whole(length):
                    counts[name] = counts.get(name, 0) + whole(length)
        return counts

    async def letters(
        self, capability: str | None = None, *, error: str | None = None, since: str | None = None
    ) -> AsyncIterator[DeadLetter]:
        """Dead letters that can be read, oldest first per capability; ``error`` is a regular expression over reason and
        error, ``since`` an ISO time.
        """
        pattern = re.compile(error) if error else None
        for shard in range(self._keys.shards):
            for name in [plain(capability)] if capability else await self._filled(shard):
                start = "-"
                while True:
                    page = await self._store.look("XRANGE", self._keys.dead(name, shard), start, "+", "COUNT", 200)
                    entries = entries_of(page)
                    for entry, f in entries:
                        letter = _letter(shard, name, entry, f)
                        if pattern and not pattern.search(f"{letter.reason}: {letter.error}"):
                            continue
                        if since and letter.at < since:
                            continue
                        yield letter
                    if len(entries) < 200:
                        break
                    start = "(" + entries[-1][0]

    async def newest(
        self,
        limit: int,
        capability: str | None = None,
        *,
        error: str | None = None,
        since: str | None = None,
        payloads: bool = True,
    ) -> tuple[list[DeadLetter], int, list[str]]:
        """The newest ``limit`` letters that match as in `letters`, oldest first;
        how many older ones there may be, exact without a filter; and the keys of letters that have another type.

        Streams are read from their ends, in pages, and no further than needed. ``payloads=False`` is for a quick look:
        payloads may be '', and there may be fewer letters where those are large.
        """
        if limit <= AT_ONCE and not (capability or error or since):
            return await self._newest(limit, payloads)
        pattern = re.compile(error) if error else None
        found: list[DeadLetter] = []
        total = 0
        unreadable: list[str] = []
        for shard in range(self._keys.shards):
            names = {plain(capability): math.inf} if capability else await self._filled(shard)
            keys = [self._keys.dead(name, shard) for name in names]
            lengths = await self._store.commands([("XLEN", key) for key in keys])
            total += sum(map(whole, lengths))
            unreadable += [key for key, length in zip(keys, lengths, strict=True) if isinstance(length, Exception)]
            for name, last in names.items():
                if len(found) >= limit and last < _ms(found[0].entry):
                    # The letters of all other capabilities are older.
                    break
                found += await self._last_of(shard, name, limit, pattern, since)
                found = sorted(found, key=lambda one: one.at)[-limit:]
        return found, total - len(found), unreadable

    async def _newest(self, limit: int, payloads: bool) -> tuple[list[DeadLetter], int, list[str]]:
        """The same for the letters of all capabilities and causes: one call for each shard."""
        shards = range(self._keys.shards)
        replies = await asyncio.gather(
            *(self._store.view("letters", self._keys.prefix(shard), limit, int(payloads)) for shard in shards)
        )
        found = [
            _letter(shard, name, entry, fields_of(flat))
            for shard, (_, _, rows) in zip(shards, replies, strict=True)
            for name, entry, flat in reversed(rows)
        ]
        found = sorted(found, key=lambda one: one.at)[-limit:]
        total = sum(count for count, _, _ in replies)
        return found, total - len(found), [key for _, unreadable, _ in replies for key in unreadable]

    async def _last_of(
        self, shard: int, name: str, limit: int, pattern: re.Pattern[str] | None, since: str | None
    ) -> list[DeadLetter]:
        """The newest letters of one capability that match,
        at most ``limit``, read in pages from the end of their stream."""
        found: list[DeadLetter] = []
        last = "+"
        while True:
            count = min(200, limit)
            entries = entries_of(
                await self._store.look("XREVRANGE", self._keys.dead(name, shard), last, "-", "COUNT", count)
            )
            for entry, f in entries:
                letter = _letter(shard, name, entry, f)
                if since and letter.at < since:
                    # Letters are in the order of their times.
                    return found
                if not pattern or pattern.search(f"{letter.reason}: {letter.error}"):
                    found.append(letter)
                if len(found) == limit:
                    return found
            if len(entries) < count:
                return found
            last = f"({entries[-1][0]}"

    async def payload(self, letter: DeadLetter) -> str:
        """The payload of a letter that was read without it, as JSON; '' where the letter is gone."""
        place = self._keys.dead(letter.capability, letter.shard)
        entries = entries_of(await self._store.look("XRANGE", place, letter.entry, letter.entry))
        return entries[0][1].get("payload", "") if entries else ""

    async def letter(self, id: str) -> DeadLetter | None:
        """The letter that the record of the task ``id`` names;
        None where it names none (messages, tasks without a record)."""
        said = await self._store.look("HMGET", self._keys.task(id), "capability", "letter")
        name, place = said or (None, None)
        if not name or not place:
            return None
        shard = self._keys.shard_of(id)
        entries = entries_of(await self._store.look("XRANGE", self._keys.dead(name, shard), place, place))
        return next((_letter(shard, name, entry, f) for entry, f in entries if f.get("id") == id), None)

    async def _filled(self, shard: int) -> dict[str, float]:
        """The capabilities that have, or had, letters -> ms of the last one, the newest first."""
        reply = list_of(await self._store.look("ZRANGE", self._keys.letters(shard), 0, -1, "REV", "WITHSCORES"))
        return {name: number(score) for name, score in zip(reply[::2], reply[1::2], strict=False)}

    async def replay(self, letter: DeadLetter) -> str:
        """Run a dead task again under the same id with a fresh budget, and remove its letter;
        'ok <id>', 'open <state>', 'missing', 'message', or 'unwanted <run> <path>' for a step of a run that has gone on
        or ended without it."""
        words: list[str] = await self._store.run(
            "task_retry", [self._keys.prefix(letter.shard)], [new_id(), letter.id, letter.capability, letter.entry]
        )
        return words[0]

    async def remove(self, letter: DeadLetter) -> bool:
        """Remove a letter for good; the record stays until its retention ends. False when it was gone already."""
        return bool(await self._store.command("XDEL", self._keys.dead(letter.capability, letter.shard), letter.entry))


def _ms(entry: str) -> float:
    return number(entry.partition("-")[0])


def _letter(shard: int, capability: str, entry: str, f: Mapping[str, Any]) -> DeadLetter:
    return DeadLetter(
        shard,
        capability,
        entry,
        f.get("id", ""),
        f.get("payload", ""),
        f.get("reason", ""),
        f.get("error", ""),
        whole(f.get("attempts")),
        f.get("agent", ""),
        f.get("at", ""),
    )
