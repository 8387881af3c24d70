"""The dead-letter queue. It keeps each dead task's payload and error until the task is replayed or removed."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Any

from streammesh.store.lenient_replies import entries_of, fields_of, list_of, number, whole
from streammesh.store.storage.large_values import LargeValues
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.names import new_id
from streammesh.wire.option_checks import reject_empty_filters
from streammesh.wire.text_checks import plain

MAX_LETTERS_PER_CALL = 1000


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A task or message in the dead-letter queue.

    - ``reason``: A short code, such as ``attempts``, ``poison``, ``invalid_payload`` or ``agent_died``.
    - ``error``: The text of the last error.
    - ``entry``: The entry ID in the stream ``{mesh}:dead:<capability>`` of ``shard``.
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
    """Lists, replays and removes dead letters. Available as ``mesh.dead``."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def counts(self) -> dict[str, int]:
        """Return the number of dead letters for each capability that has any."""
        counts: dict[str, int] = {}
        for shard in range(self._keys.shards):
            names = await self._capabilities(shard)
            lengths = await self._store.commands([("XLEN", self._keys.dead(name, shard)) for name in names])
            for name, length in zip(names, lengths, strict=True):
                if whole(length):
                    counts[name] = counts.get(name, 0) + whole(length)
        return counts

    async def letters(
        self,
        capability: str | None = None,
        *,
        error: str | None = None,
        since: str | None = None,
        payloads: bool = True,
    ) -> AsyncIterator[DeadLetter]:
        """Yield the readable dead letters, oldest first within each capability.

        ``error`` is a regular expression that is searched in the reason and error. ``since`` is an ISO 8601 time.
        An empty filter raises `InvalidPayload`. With ``payloads=False``, payloads are empty.
        """
        reject_empty_filters({"capability": capability, "error": error, "since": since})
        pattern = re.compile(error or "")
        for shard in range(self._keys.shards):
            for name in [plain(capability)] if capability else await self._capabilities(shard):
                start = "-"
                while entries := entries_of(await self._page(shard, name, start, payloads)):
                    for entry, fields in entries:
                        letter = _letter(shard, name, entry, fields)
                        if letter.at >= (since or "") and pattern.search(f"{letter.reason}: {letter.error}"):
                            yield letter
                    if payloads and len(entries) < 200:
                        break
                    start = "(" + entries[-1][0]

    async def _page(self, shard: int, name: str, start: str, payloads: bool) -> Any:
        key = self._keys.dead(name, shard)
        if payloads:
            return await self._store.look("XRANGE", key, start, "+", "COUNT", 200)
        return await self._store.view("bare_letters", self._keys.prefix(shard), key, start)

    async def newest(
        self,
        limit: int,
        capability: str | None = None,
        *,
        error: str | None = None,
        since: str | None = None,
        payloads: bool = True,
    ) -> tuple[list[DeadLetter], int, list[str]]:
        """Return the newest ``limit`` dead letters that match the filters of `letters`.

        The result has three parts: the dead letters, oldest first; an upper bound on the number of others, which is
        exact without filters; and the keys that are unreadable because they have the wrong type.

        ``payloads=False`` is faster. Payloads may then be empty, and fewer dead letters may be returned if they are
        large.
        """
        if limit <= MAX_LETTERS_PER_CALL and not (capability or error or since):
            return await self._newest(limit, payloads)
        pattern = re.compile(error) if error else None
        found: list[DeadLetter] = []
        total = 0
        unreadable: list[str] = []
        for shard in range(self._keys.shards):
            names = {plain(capability): math.inf} if capability else await self._capabilities(shard)
            keys = [self._keys.dead(name, shard) for name in names]
            lengths = await self._store.commands([("XLEN", key) for key in keys])
            total += sum(map(whole, lengths))
            unreadable += [key for key, length in zip(keys, lengths, strict=True) if isinstance(length, Exception)]
            for name, last in names.items():
                if len(found) >= limit and last < _ms(found[0].entry):
                    # The remaining capabilities have only older dead letters.
                    break
                found += await self._newest_matching(shard, name, limit, pattern, since)
                found = sorted(found, key=lambda letter: letter.at)[-limit:]
        return found, total - len(found), unreadable

    async def _newest(self, limit: int, payloads: bool) -> tuple[list[DeadLetter], int, list[str]]:
        """Implement `newest` without filters, in one call per shard."""
        shards = range(self._keys.shards)
        replies = await asyncio.gather(
            *(self._store.view("letters", self._keys.prefix(shard), limit, int(payloads)) for shard in shards)
        )
        found = [
            _letter(shard, name, entry, fields_of(flat))
            for shard, (_, _, rows) in zip(shards, replies, strict=True)
            for name, entry, flat in reversed(rows)
        ]
        found = sorted(found, key=lambda letter: letter.at)[-limit:]
        total = sum(count for count, _, _ in replies)
        return found, total - len(found), [key for _, unreadable, _ in replies for key in unreadable]

    async def _newest_matching(
        self, shard: int, name: str, limit: int, pattern: re.Pattern[str] | None, since: str | None
    ) -> list[DeadLetter]:
        """Return up to ``limit`` matching dead letters of one capability, reading its stream backwards."""
        found: list[DeadLetter] = []
        last = "+"
        while True:
            count = min(200, limit)
            entries = entries_of(
                await self._store.look("XREVRANGE", self._keys.dead(name, shard), last, "-", "COUNT", count)
            )
            for entry, fields in entries:
                letter = _letter(shard, name, entry, fields)
                if since and letter.at < since:
                    # The stream is in time order, so the rest are older too.
                    return found
                if not pattern or pattern.search(f"{letter.reason}: {letter.error}"):
                    found.append(letter)
                if len(found) == limit:
                    return found
            if len(entries) < count:
                return found
            last = f"({entries[-1][0]}"

    async def payload(self, letter: DeadLetter) -> str:
        """Return a dead letter's payload as JSON, or an empty string if the dead letter no longer exists."""
        return await LargeValues(self._store, self._keys).inline(await self._stored_payload(letter))

    async def _stored_payload(self, letter: DeadLetter) -> str:
        """Do the same as `payload`, but leave a large value as its reference."""
        key = self._keys.dead(letter.capability, letter.shard)
        entries = entries_of(await self._store.look("XRANGE", key, letter.entry, letter.entry))
        return entries[0][1].get("payload", "") if entries else ""

    async def letter(self, id: str) -> DeadLetter | None:
        """Return the dead letter of the task ``id``, or None. Messages and tasks without a record are not found."""
        reply = await self._store.look("HMGET", self._keys.task(id), "capability", "letter")
        name, letter_entry = reply or (None, None)
        if not name or not letter_entry:
            return None
        shard = self._keys.shard_of(id)
        entries = entries_of(await self._store.look("XRANGE", self._keys.dead(name, shard), letter_entry, letter_entry))
        return next((_letter(shard, name, entry, fields) for entry, fields in entries if fields.get("id") == id), None)

    async def _capabilities(self, shard: int) -> dict[str, float]:
        """Map each capability that has had dead letters to the time of its latest one in ms, newest first."""
        reply = list_of(await self._store.look("ZRANGE", self._keys.letters(shard), 0, -1, "REV", "WITHSCORES"))
        return {name: number(score) for name, score in zip(reply[::2], reply[1::2], strict=False)}

    async def replay(self, letter: DeadLetter) -> str:
        """Enqueue a dead task again with the same ID and a fresh retry budget, and remove its dead letter.

        Returns ``"ok <id>"``, ``"open <state>"``, ``"missing"``, ``"message"``, or ``"unwanted <run> <path>"`` if the
        task is a workflow step that its run no longer needs, or ``"gateway"`` for a gateway call, whose end is final.
        ``"unique <id>"`` means that the task ``id`` holds the unique key, and ``"reused"`` that another task has the
        dead letter's ID. The dead letter then stays.
        """
        replies: list[str] = await self._store.run(
            "task_retry", [self._keys.prefix(letter.shard)], [new_id(), letter.id, letter.capability, letter.entry]
        )
        return replies[0]

    async def remove(self, letter: DeadLetter, *, keep_record: bool = True) -> bool:
        """Delete a dead letter permanently. Returns False if it was already deleted.

        The task record stays until its retention period ends. With ``keep_record=False``, it is deleted too unless
        other work needs it, and its ID stops deduplicating.
        """
        return await self._remove(letter, keep_record) != "missing"

    async def _remove(self, letter: DeadLetter, keep_record: bool) -> str:
        """Do the same as `remove`, and return the reply of `letter_remove.lua`."""
        args = [letter.capability, letter.entry, letter.id, int(not keep_record)]
        reply: str = await self._store.run("letter_remove", [self._keys.prefix(letter.shard)], args)
        return reply


def _ms(entry: str) -> float:
    return number(entry.partition("-")[0])


def _letter(shard: int, capability: str, entry: str, fields: Mapping[str, Any]) -> DeadLetter:
    return DeadLetter(
        shard,
        capability,
        entry,
        fields.get("id", ""),
        fields.get("payload", ""),
        fields.get("reason", ""),
        fields.get("error", ""),
        whole(fields.get("attempts")),
        fields.get("agent", ""),
        fields.get("at", ""),
    )
