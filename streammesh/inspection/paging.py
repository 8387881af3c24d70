"""Pages of run and task lists: their order, their cursors, and the index search that fills them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, TypeVar

from streammesh.errors import InvalidPayload
from streammesh.inspection.list_filters import since_text
from streammesh.inspection.runs.run_conditions import NO_CONDITIONS, RunConditions
from streammesh.store.lenient_replies import list_of
from streammesh.store.shared_reads import SHARED
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.option_checks import sent_headers
from streammesh.wire.text_checks import plain

R = TypeVar("R")
#: Record fields by ID.
Found = dict[str, dict[str, str]]

_TIME = re.compile(r"\d{4}-[\d:.T-]{18}Z", re.ASCII)
_CURSOR = re.compile(rf"({_TIME.pattern})_(\S+)", re.ASCII)
_PREFIX = re.compile(r"[A-Za-z0-9_.:~/-]{0,400}")
#: Sorts after every position.
_END = "~"


class Page(list[R]):
    """A list of records. Pass ``cursor`` to the same query to get the next page. It is None on the last page."""

    def __init__(self, records: Iterable[R] = (), cursor: str | None = None) -> None:
        super().__init__(records)
        self.cursor = cursor


def is_id_prefix(text: object) -> bool:
    return isinstance(text, str) and _PREFIX.fullmatch(text) is not None


@dataclass(frozen=True, slots=True)
class Query:
    """A validated search for records of one `kind`. lua/lib/index_search.lua describes the fields."""

    kind: str
    fields: Sequence[str]
    states: Collection[str]
    name: str
    headers: Sequence[str]
    prefix: str
    since: str
    before: str
    conditions: RunConditions = NO_CONDITIONS

    @classmethod
    def of(
        cls,
        kind: str,
        fields: Sequence[str],
        states: Collection[str],
        name: str | None,
        headers: Mapping[str, str] | None,
        prefix: str | None,
        since: datetime | None,
        until: datetime | None,
        cursor: str | None,
    ) -> Query:
        """Validate the filters. Raises `InvalidPayload`."""
        if prefix is not None and not is_id_prefix(prefix):
            raise InvalidPayload(
                f"invalid ID prefix {prefix!r:.80}: IDs contain only ASCII letters, digits and the characters in "
                "'_.:~/-'"
            )
        before = since_text(until, "until") or _END
        if cursor is not None:
            parts = _CURSOR.fullmatch(str(cursor))
            if parts is None:
                raise InvalidPayload(f"invalid cursor {cursor!r:.80}: pass the cursor of the previous page unchanged")
            before = min(before, f"{parts[1]} {parts[2]}")
        pairs = sent_headers(headers)
        return cls(kind, fields, states, plain(name or ""), pairs, plain(prefix or ""), since_text(since), before)

    def narrowed(self, conditions: RunConditions) -> Query:
        """Return this search for runs with further conditions."""
        return replace(self, states=conditions.possible(self.states), conditions=conditions)

    def position(self, id: str, record: Mapping[str, Any]) -> str:
        """Return the sort key of a record. It must agree with `index_time` in lua/lib/record_index.lua."""
        time = record.get(self.fields[1]) or ""
        return f"{time if _TIME.fullmatch(time) else '0000-00-00T00:00:00.000Z'} {id}"

    def newest(self, found: Found, limit: int) -> tuple[list[str], str | None]:
        """Return the IDs on the page, and the cursor of the next page."""
        ids = sorted(found, key=lambda id: self.position(id, found[id]), reverse=True)
        if len(ids) <= limit:
            return ids, None
        last = ids[limit - 1]
        return ids[:limit], self.position(last, found[last]).replace(" ", "_", 1)

    def rows(self, rows: Iterable[Sequence[Any]]) -> Found:
        """Parse a script's rows, which have the ID and then `fields`."""
        return {id: {k: text for k, text in zip(self.fields, values, strict=False) if text} for id, *values in rows}

    async def search(self, store: Store, keys: Keys, count: int, budget: int) -> tuple[Found, bool, bool]:
        """Return at least the newest `count` matches, whether the indexes are up to date, and whether it was costly.

        One script call examines at most `budget` index entries. A search is costly if a shard needs several calls.
        """
        found: Found = {}
        calls = [0] * keys.shards
        states, headers = f" {' '.join(self.states)} ", (len(self.headers), *self.headers)
        filters = (self.name, self.prefix, self.since, states, *self.conditions.arguments, *headers)

        async def search_shard(shard: int) -> bool:
            bound, missing, complete = self.before, count, True
            while bound and missing > 0:
                current, rows, bound, unindexed = await store.view(
                    f"{self.kind}_search", keys.prefix(shard), budget, missing, bound, *filters, *self.fields
                )
                found.update(self.rows([*rows, *unindexed]))
                missing -= len(rows)
                calls[shard] += 1
                # The console's cache would keep repeating every part of a long search.
                SHARED.set(None)
                complete = complete and bool(current)
            return complete

        return found, all(await asyncio.gather(*map(search_shard, range(keys.shards)))), max(calls) > 1

    async def scan(self, store: Store, keys: Keys, count: int) -> Found:
        """Return the newest `count` matches by reading every record. Raises `Forbidden` if the user may not scan."""
        found: Found = {}
        async for batch in self.batches(store, keys):
            found = self.trimmed(found | batch, count)
        return found

    def trimmed(self, found: Found, count: int) -> Found:
        """Return at least the newest `count` records, and at most twice as many."""
        return {id: found[id] for id in self.newest(found, count)[0]} if len(found) > 2 * count else found

    async def batches(self, store: Store, keys: Keys) -> AsyncIterator[Found]:
        """Yield all matches in unordered batches. The scan reads every record, in pages that do not block Redis."""
        SHARED.set(None)  # as in `Query.search`
        names = (*self.fields, *self.headers[::2])
        for shard in range(keys.shards):
            start, cursor, seen = f"{keys.prefix(shard)}{self.kind}:", "0", set[str]()
            while True:
                cursor, scanned = await store.command("SCAN", cursor, "MATCH", f"{start}{self.prefix}*", "COUNT", 1000)
                replies = await store.commands([("HMGET", key, *names) for key in scanned])
                batch: Found = {}
                for key, reply in zip(scanned, replies, strict=True):
                    # The record is empty if the key has the wrong type.
                    id, record = key.removeprefix(start), dict(zip(names, list_of(reply), strict=False))
                    if id not in seen and self.matches(record):
                        seen.add(id)
                        if self.since <= self.position(id, record) < self.before:
                            batch[id] = {name: record[name] for name in self.fields if record.get(name)}
                yield batch
                if cursor == "0":
                    break

    def matches(self, record: Mapping[str, Any]) -> bool:
        """Check every filter except the prefix and the position."""
        if record.get("state") not in self.states or not self.conditions.met_by(record):
            return False
        name = record.get("capability")
        if self.name not in ("", name, f"{name}@{record.get('version') or 1}"):
            return False
        return [record.get(field) for field in self.headers[::2]] == [*self.headers[1::2]]
