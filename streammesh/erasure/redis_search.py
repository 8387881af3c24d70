"""Finds the candidates of an erasure in one shard.

The header index names the matching records. Unless it is known to be complete, the search also reads the headers of
every record. Some records have no headers, so one scan of the key names finds the relatives of the matches. Votes,
auctions, dead letters and raw stream entries have no index.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha1
from typing import Literal

from streammesh.erasure import shared_work
from streammesh.erasure.selection import ErasedWork, Item
from streammesh.erasure.shard_reads import ShardReads, batches
from streammesh.runs.archive.file_format import life_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.lives import life_at

_RECORD_KINDS: dict[str, Literal["run", "task", "vote", "auction"]] = {
    "run": "run",
    "task": "task",
    "vote": "vote",
    "auction": "auction",
}
_RECORD_PREFIXES = tuple(f"{word}:" for word in _RECORD_KINDS)
_STREAM_PREFIXES = ("dead:", "tasks:", "inbox:", "runs:")
_INDEXED_KINDS: tuple[Literal["run", "task"], ...] = ("run", "task")
_DETAILS = ("started_at", "enqueued_at", "parent", "life", "run", "waiters", *shared_work.FIELDS)
_FORWARDED = re.compile(r"(?:^| )forwarded=(\S+)")


class RedisSearch:
    """One pass over a shard. It finds what matches the filter, and what is related to ``erased``."""

    def __init__(self, store: Store, keys: Keys, shard: int, erased: ErasedWork) -> None:
        self._reads = ShardReads(store, keys, shard)
        self._store = store
        self._keys = keys
        self._shard = shard
        self._erased = erased
        self._selection = erased.selection
        self.items: set[Item] = set()
        #: The names of the records to examine, such as ``task:<id>``.
        self._candidates: set[str] = set()
        #: Task ID -> its dead letters that have no headers, because an earlier release wrote them.
        self._old_letters: dict[str, list[str]] = {}
        #: The old dead letters whose task record has expired.
        self.unidentified: list[Item] = []

    async def indexed_ids(self) -> set[str]:
        """Return the IDs of the runs and tasks that the header index has as matches."""
        return {id for kind in _INDEXED_KINDS for id, _ in await self._indexed(kind)}

    async def run(self) -> None:
        reads_headers = bool(self._selection.header) and not await self._is_index_complete()
        streams, copies, related = set[str](), set[str](), self._erased.is_related
        async for names in self._reads.names("large:", *_STREAM_PREFIXES, *_RECORD_PREFIXES):
            streams.update(name for name in names if name.startswith(_STREAM_PREFIXES))
            found = (name[6:] for name in names if name.startswith("large:") and "~~" in name)
            copies.update(copy for copy in found if self._selection.header or related(copy))
            records = [name for name in names if name.startswith(_RECORD_PREFIXES)]
            self._candidates.update(name for name in records if related(name.partition(":")[2]))
            if reads_headers:
                self._candidates.update(await self._with_headers(records))
            elif self._selection.header:
                outside_runs = [name for name in records if name.startswith(("vote:", "auction:")) and "~" not in name]
                self._candidates.update(await self._with_headers(outside_runs))
        # A claim or a replay turns an entry into an indexed record, so the streams must be read before the index.
        for name in streams:
            await (self._letters(name) if name.startswith("dead:") else self._raw_entries(name))
        await self._identify_old_letters()
        indexed = {kind: await self._indexed(kind) for kind in _INDEXED_KINDS}
        for kind, ids in (("run", self._selection.runs), ("task", self._selection.tasks)):
            self._candidates.update(f"{kind}:{id}" for id in ids)
        self._candidates.update(f"{kind}:{id}" for kind, entries in indexed.items() for id, _ in entries)
        for page in batches(self._candidates):
            await self._records(page)
        for page in batches(copies):
            await self._replaced(page)
        for kind in _INDEXED_KINDS:
            await self._expired(kind, indexed[kind])

    async def _is_index_complete(self) -> bool:
        # An in-memory mesh computes other digests.
        return self._store.is_real_server and bool(await self._store.run("erase_index_check", [self._reads.prefix], []))

    async def _indexed(self, kind: str) -> set[tuple[str, str]]:
        """Return the ID and time of each record that the index has under all headers of the filter."""
        matches: set[tuple[str, str]] | None = None
        for name, value in self._selection.header.items():
            digest = sha1(f"{name}={value}".encode()).hexdigest()[:16]
            members = await self._reads.members(self._keys.index(kind, "headers", self._shard), digest, f"{digest}!")
            found = {(member[42:], member[17:41]) for member in members}
            matches = found if matches is None else matches & found
        return matches or set()

    async def _with_headers(self, records: list[str]) -> list[str]:
        header = self._selection.header
        replies = await self._reads.replies(("HMGET", self._reads.prefix + name, *header) for name in records)
        return [
            name
            for name, reply in zip(records, replies, strict=True)
            if reply and self._selection.verdict(dict(zip(header, reply, strict=True)))
        ]

    async def _letters(self, name: str) -> None:
        async for page in self._reads.entries(name, "id", "reason", "headers", *shared_work.FIELDS):
            for entry, fields in page:
                if fields.get("reason", "").startswith("message_"):
                    continue
                id, where, headers = fields.get("id", ""), f"{name} {entry}", _object(fields.get("headers"))
                verdict = self._selection.verdict({f"header.{name}": value for name, value in headers.items()})
                if "headers" not in fields and self._selection.header:
                    self._old_letters.setdefault(id, []).append(where)
                elif verdict or self._erased.is_related(id):
                    letter = Item("letter", id, self._shard, where=where, verdict=verdict)
                    self.items.add(shared_work.marked(letter, self._selection, fields))

    async def _identify_old_letters(self) -> None:
        """Take the headers of old dead letters from the task record that names them, if it still exists."""
        names = (*self._selection.header, "letter")
        for page in batches(self._old_letters):
            replies = await self._reads.replies(("HMGET", f"{self._reads.prefix}task:{id}", *names) for id in page)
            for id, reply in zip(page, replies, strict=True):
                record = dict(zip(names, reply or (), strict=False))
                for where in self._old_letters[id]:
                    named = record.get("letter") == where.rpartition(" ")[2]
                    verdict = self._selection.verdict(record) if named else None
                    letter = Item("letter", id, self._shard, where=where, verdict=verdict)
                    if verdict or self._erased.is_related(id):
                        self.items.add(letter)
                    if not named:
                        self.unidentified.append(letter)

    async def _raw_entries(self, name: str) -> None:
        """Find the entries that a plain XADD has added. They get a record only when an agent claims them."""
        kind, ids = ("run", self._selection.runs) if name.startswith("runs:") else ("task", self._selection.tasks)
        async for page in self._reads.entries(name, "id", "type", *(field[7:] for field in self._selection.header)):
            matches = {
                entry: fields.get("id", "")
                for entry, fields in page
                if "type" not in fields and (fields.get("id") in ids or self._has_headers(fields))
            }
            records = (("HGET", f"{self._reads.prefix}{kind}:{id}", "entry") for id in matches.values())
            for (entry, id), current in zip(matches.items(), await self._reads.replies(records), strict=True):
                if current == entry:
                    self._candidates.add(f"{kind}:{id}")
                else:
                    self.items.add(Item("entry", id or entry, self._shard, where=f"{name} {entry}", verdict=True))

    def _has_headers(self, entry: Mapping[str, str]) -> bool:
        return bool(self._selection.verdict({name: entry.get(name[7:]) for name in self._selection.header}))

    async def _records(self, records: list[str]) -> None:
        prefix, header = self._reads.prefix, self._selection.header
        runs, read = [name[4:] for name in records if name.startswith("run:")], (*header, *_DETAILS)
        replies = await self._reads.replies(("HMGET", prefix + name, *read) for name in records)
        lives = dict(zip(runs, await self._lives(runs), strict=True))
        for name, reply in zip(records, replies, strict=True):
            word, _, id = name.partition(":")
            if not any(reply or ()):
                continue
            kind, fields = _RECORD_KINDS[word], dict(zip(read, reply, strict=True))
            time = {"run": "started_at", "task": "enqueued_at"}.get(kind)
            stamped = ("shared_by", time, *header) if fields["shared_by"] else (time, *header)
            stamp = " ".join(fields[name] or "" for name in stamped if name) if time else ""
            item = Item(
                kind,
                id,
                self._shard,
                lives[id] if kind == "run" else "",
                stamp=stamp,
                verdict=self._selection.verdict(fields),
                owner=owner_in(fields),
                started_at=fields["started_at"] or "",
                origin=origin_in(fields["waiters"]),
            )
            self.items.add(shared_work.marked(item, self._selection, fields))

    async def _replaced(self, copies: list[str]) -> None:
        """Find the copies of runs whose ID was reused before they were archived."""
        replies = await self._reads.replies(
            ("HMGET", f"{self._reads.prefix}large:{copy}", "id", "head") for copy in copies
        )
        for copy, life, reply in zip(copies, await self._lives(copies), replies, strict=True):
            id, fields = (reply[0], _object(reply[1])) if reply else (None, {})
            verdict = self._selection.verdict(fields)
            if id and (verdict or self._erased.is_related(id)):
                owner, at = owner_in(fields), fields.get("started_at", "")
                item = Item("replaced", id, self._shard, life, copy, verdict=verdict, owner=owner, started_at=at)
                self.items.add(shared_work.marked(item, self._selection, fields))

    async def _lives(self, ids: list[str]) -> list[str]:
        firsts = await self._reads.replies(("LINDEX", f"{self._reads.prefix}journal:{id}", 0) for id in ids)
        return [life_of(first or "") for first in firsts]

    async def _expired(self, kind: Literal["run", "task"], matches: set[tuple[str, str]]) -> None:
        """Find the index entries of expired records. Their chunks, pushed results and events may still exist."""
        entries = list(matches)
        for id in self._selection.runs | self._selection.tasks:
            if self._keys.shard_of(id) == self._shard:
                index = self._keys.index(kind, "ids", self._shard)
                # The ID itself is followed by a space, and the IDs of descendants by a separator.
                for first, last in (" !", "/0", ":;", "~\x7f"):
                    members = await self._reads.members(index, id + first, id + last)
                    entries += [(words[0], words[1]) for member in members if len(words := member.split()) > 1]
        for page in batches(entries):
            replies = await self._reads.replies(("EXISTS", f"{self._reads.prefix}{kind}:{id}") for id, _ in page)
            for (id, time), exists in zip(page, replies, strict=True):
                if not exists:
                    life, verdict = life_at(time) if kind == "run" else "", True if matches else None
                    self.items.add(Item(kind, id, self._shard, life, stamp=None, verdict=verdict))


def owner_in(fields: Mapping[str, str | None]) -> tuple[str, str | None] | None:
    """Return the run that a record names as its parent or owner, with that run's life if the record has it."""
    if parent := fields.get("parent"):
        return parent, fields.get("life") or None
    return (run, None) if (run := fields.get("run")) else None


def origin_in(waiters: str | None) -> str:
    """Return the task whose work a proxy task does, or an empty string for any other record."""
    return found[1] if (found := _FORWARDED.search(waiters or "")) else ""


def _object(text: str | None) -> dict[str, str]:
    with suppress(ValueError):
        if isinstance(found := json.loads(text or "{}"), dict):
            return found
    return {}
