"""Finds the candidates of an erasure in one shard.

The search scans every record. The header index cannot replace that: it lacks what earlier releases wrote until an agent
has swept it. The index only adds the IDs of records that have already expired.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha1
from typing import Literal

from streammesh.erasure.selection import ErasedWork, Item
from streammesh.erasure.shard_reads import ShardReads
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
_DETAILS = ("started_at", "enqueued_at", "parent", "life", "run", "waiters")
_FORWARDED = re.compile(r"(?:^| )forwarded=(\S+)")


class RedisSearch:
    """One pass over a shard. It finds what matches the filter, and what is related to ``erased``."""

    def __init__(self, store: Store, keys: Keys, shard: int, erased: ErasedWork) -> None:
        self._reads = ShardReads(store, keys, shard)
        self._keys = keys
        self._shard = shard
        self._erased = erased
        self._selection = erased.selection
        self.items: set[Item] = set()
        #: Task ID -> its dead letters that have no headers, because an earlier release wrote them.
        self._old_letters: dict[str, list[str]] = {}
        #: The old dead letters whose task record has expired.
        self.unidentified: list[Item] = []

    async def run(self) -> None:
        # A claim or a replay turns an entry into a record, so the streams must be read first.
        async for names in self._reads.names("stream"):
            for name in names:
                if name.startswith("dead:"):
                    await self._letters(name)
                elif name.startswith(("tasks:", "inbox:", "runs:")):
                    await self._raw_entries(name)
        async for names in self._reads.names("hash"):
            await self._records(names)
            await self._replaced([name[6:] for name in names if name.startswith("large:") and "~~" in name])
        await self._identify_old_letters()
        await self._expired("run")
        await self._expired("task")

    async def _letters(self, name: str) -> None:
        async for page in self._reads.entries(name):
            for entry, fields in page:
                if fields.get("reason", "").startswith("message_"):
                    continue
                id, where, headers = fields.get("id", ""), f"{name} {entry}", _object(fields.get("headers"))
                verdict = self._selection.verdict({f"header.{name}": value for name, value in headers.items()})
                if "headers" not in fields and self._selection.header:
                    self._old_letters.setdefault(id, []).append(where)
                elif verdict or self._erased.is_related(id):
                    self.items.add(Item("letter", id, self._shard, where=where, verdict=verdict))

    async def _identify_old_letters(self) -> None:
        """Take the headers of old dead letters from the task record that names them, if it still exists."""
        ids, names = list(self._old_letters), (*self._selection.header, "letter")
        for start in range(0, len(ids), 1000):
            page = ids[start : start + 1000]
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
        async for page in self._reads.entries(name):
            matches = {
                entry: fields.get("id", "")
                for entry, fields in page
                if "type" not in fields and (fields.get("id") in ids or self._has_headers(fields))
            }
            records = (("HGET", f"{self._reads.prefix}{kind}:{id}", "entry") for id in matches.values())
            for (entry, id), current in zip(matches.items(), await self._reads.replies(records), strict=True):
                if current != entry:
                    self.items.add(Item("entry", id or entry, self._shard, where=f"{name} {entry}", verdict=True))

    def _has_headers(self, entry: Mapping[str, str]) -> bool:
        return bool(self._selection.verdict({name: entry.get(name[7:]) for name in self._selection.header}))

    async def _records(self, names: list[str]) -> None:
        prefix, header, related = self._reads.prefix, self._selection.header, self._erased.is_related
        records = [name for name in names if name.partition(":")[0] in _RECORD_KINDS]
        replies = await self._reads.replies(("HMGET", prefix + name, *header) for name in records if header)
        matches = {
            name
            for name, reply in zip(records, replies, strict=False)
            if reply and self._selection.verdict(dict(zip(header, reply, strict=True)))
        }
        records = [name for name in records if name in matches or related(name.partition(":")[2])]
        runs, read = [name[4:] for name in records if name.startswith("run:")], (*header, *_DETAILS, "state")
        replies = await self._reads.replies(("HMGET", prefix + name, *read) for name in records)
        lives = dict(zip(runs, await self._lives(runs), strict=True))
        for name, reply in zip(records, replies, strict=True):
            word, _, id = name.partition(":")
            if not any(reply or ()):
                continue
            kind, fields = _RECORD_KINDS[word], dict(zip(read, reply, strict=True))
            time = {"run": "started_at", "task": "enqueued_at"}.get(kind)
            stamp = " ".join(fields[name] or "" for name in (time, *header)) if time else ""
            self.items.add(
                Item(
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
            )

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
                self.items.add(item)

    async def _lives(self, ids: list[str]) -> list[str]:
        firsts = await self._reads.replies(("LINDEX", f"{self._reads.prefix}journal:{id}", 0) for id in ids)
        return [life_of(first or "") for first in firsts]

    async def _expired(self, kind: Literal["run", "task"]) -> None:
        """Find the index entries of expired records. Their chunks, pushed results and events may still exist."""
        matches: set[tuple[str, str]] | None = None
        for name, value in self._selection.header.items():
            digest = sha1(f"{name}={value}".encode()).hexdigest()[:16]
            members = await self._reads.members(self._keys.index(kind, "headers", self._shard), digest, f"{digest}!")
            found = {(member[42:], member[17:41]) for member in members}
            matches = found if matches is None else matches & found
        entries = list(matches or ())
        for id in self._selection.runs | self._selection.tasks:
            if self._keys.shard_of(id) == self._shard:
                index = self._keys.index(kind, "ids", self._shard)
                # The ID itself is followed by a space, and the IDs of descendants by a separator.
                for first, last in (" !", "/0", ":;", "~\x7f"):
                    members = await self._reads.members(index, id + first, id + last)
                    entries += [(words[0], words[1]) for member in members if len(words := member.split()) > 1]
        for start in range(0, len(entries), 1000):
            page = entries[start : start + 1000]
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
