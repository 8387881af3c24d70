"""Lists unfinished tasks from the queues, and finished tasks from the recent history of each capability and state.

A list takes one bounded, read-only call per shard. It is not a consistent snapshot across shards.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from streammesh.inspection.all_records import matching
from streammesh.inspection.list_filters import LOOKED_AT, check_limit, since_text
from streammesh.store.store import Store
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.wire.keys import Keys
from streammesh.wire.option_checks import sent_headers

#: The fields that a list reads. Payload and result are omitted because they can be large.
FIELDS = (
    "state",
    "enqueued_at",
    "capability",
    "entry",
    "attempt",
    "agent",
    "priority",
    "to",
    "started_at",
    "finished_at",
    "due",
    "reason",
    "error",
    "progress",
)
#: The maximum number of capabilities that one query covers.
MAX_CAPABILITIES = 500
#: The maximum number of 1,000-record pages that a header search reads.
MAX_SEARCH_PAGES = 200
_STATES = frozenset(state.value for state in TaskState)


@dataclass(frozen=True, slots=True)
class Listed:
    """Task records, newest first. `complete` is false if the query may have missed matching tasks."""

    records: tuple[TaskRecord, ...]
    complete: bool


class TaskListing:
    """Lists the tasks of record mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def tasks(
        self,
        states: Collection[TaskState],
        capability: str | None = None,
        limit: int = 50,
        *,
        headers: Mapping[str, str] | None = None,
        since: datetime | None = None,
        looked_at: int = LOOKED_AT,
    ) -> Listed:
        """Return up to `limit` tasks in one of `states`, newest first.

        Tasks must have been enqueued at or after `since` and have all `headers`. At most `looked_at` records are read
        per shard. Raises `InvalidPayload`.
        """
        header_pairs = sent_headers(headers)
        arguments = (
            looked_at,
            check_limit(limit),
            MAX_CAPABILITIES,
            capability or "",
            since_text(since),
            f" {' '.join(states)} ",
        )
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(
            *(
                self._store.view("tasks", shard, *arguments, len(header_pairs), *header_pairs, *FIELDS)
                for shard in shards
            )
        )
        records = [
            TaskRecord(id, {name: text for name, text in zip(FIELDS, fields, strict=False) if text})
            for _, rows in replies
            for id, *fields in rows
            if fields[0] in _STATES
        ]
        complete = all(complete for complete, _ in replies)
        if header_pairs and len(records) < limit:
            # Headers have no index, so finding the remaining matches takes a scan.
            found, pages = {record.id: record for record in records}, 0
            async for page in self._pages(states, capability, header_pairs, since):
                found.update((record.id, record) for record in page)
                pages += 1
                if pages == MAX_SEARCH_PAGES:
                    break
            complete = pages < MAX_SEARCH_PAGES
            records = list(found.values())
        records.sort(key=lambda record: (record.fields.get("enqueued_at", ""), record.id), reverse=True)
        return Listed(tuple(records[:limit]), complete)

    async def every(
        self,
        states: Collection[TaskState],
        capability: str | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        since: datetime | None = None,
    ) -> AsyncIterator[list[str]]:
        """Yield the IDs of all matching tasks in unordered batches, for bulk actions.

        The scan is paged so that it does not block Redis. A task created by a raw `XADD` has no record until an agent
        claims it. Raises `InvalidPayload`.
        """
        async for page in self._pages(states, capability, sent_headers(headers), since):
            yield [record.id for record in page]

    async def _pages(
        self, states: Collection[TaskState], capability: str | None, header_pairs: Sequence[str], since: datetime | None
    ) -> AsyncIterator[list[TaskRecord]]:
        earliest = since_text(since)

        def matches(record: Mapping[str, Any]) -> bool:
            return (
                record.get("state") in states
                and capability in (None, record["capability"])
                and (record["enqueued_at"] or "") >= earliest
                and [record[name] for name in header_pairs[::2]] == [*header_pairs[1::2]]
            )

        async for page in matching(self._store, self._keys, "task", (*FIELDS, *header_pairs[::2]), matches):
            yield [TaskRecord(id, fields) for id, fields in page]
