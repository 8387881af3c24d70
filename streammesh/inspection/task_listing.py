"""Lists tasks: unfinished ones where they wait or run, ended ones among the last of each capability and state.

Read-only: one call for each shard, bounded whatever the size of the mesh. The list is no snapshot of several shards.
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

#: The fields of a listed record. Payload and result are not read: they may be large.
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
#: The most capabilities that one look goes through.
NAMES = 500
#: Pages of 1,000 records that a search by header reads at most.
PAGES = 200
_STATES = frozenset(state.value for state in TaskState)


@dataclass(frozen=True, slots=True)
class Listed:
    """Records, newest first. ``complete`` is False when there may be more than a look goes through."""

    records: tuple[TaskRecord, ...]
    complete: bool


class TaskListing:
    """Lists the tasks of one mesh."""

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
        """Up to ``limit`` tasks in one of ``states``, newest first; with these ``headers``, enqueued ``since`` then.

        ``looked_at``: the most records of each shard that are read. Raises InvalidPayload.
        """
        sent = sent_headers(headers)
        asked = (looked_at, check_limit(limit), NAMES, capability or "", since_text(since), f" {' '.join(states)} ")
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(
            *(self._store.view("tasks", one, *asked, len(sent), *sent, *FIELDS) for one in shards)
        )
        records = [
            TaskRecord(id, {name: text for name, text in zip(FIELDS, fields, strict=False) if text})
            for _, rows in replies
            for id, *fields in rows
            if fields[0] in _STATES
        ]
        complete = all(complete for complete, _ in replies)
        if sent and len(records) < limit:
            # Few tasks have a given header, and nothing finds them but the records themselves.
            found, pages = {one.id: one for one in records}, 0
            async for page in self._pages(states, capability, sent, since):
                found.update((one.id, one) for one in page)
                pages += 1
                if pages == PAGES:
                    break
            complete = pages < PAGES
            records = list(found.values())
        records.sort(key=lambda one: (one.fields.get("enqueued_at", ""), one.id), reverse=True)
        return Listed(tuple(records[:limit]), complete)

    async def every(
        self,
        states: Collection[TaskState],
        capability: str | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        since: datetime | None = None,
    ) -> AsyncIterator[list[str]]:
        """The ids of all tasks that match, in no order, some at a time: for an act on all of them.

        It reads all records, page by page, so that the server does other work in between. A task that a bare XADD made
        has no record before an agent takes it. Raises InvalidPayload.
        """
        async for page in self._pages(states, capability, sent_headers(headers), since):
            yield [one.id for one in page]

    async def _pages(
        self, states: Collection[TaskState], capability: str | None, sent: Sequence[str], since: datetime | None
    ) -> AsyncIterator[list[TaskRecord]]:
        begin = since_text(since)

        def fits(record: Mapping[str, Any]) -> bool:
            return (
                record.get("state") in states
                and capability in (None, record["capability"])
                and (record["enqueued_at"] or "") >= begin
                and [record[name] for name in sent[::2]] == [*sent[1::2]]
            )

        async for page in matching(self._store, self._keys, "task", (*FIELDS, *sent[::2]), fits):
            yield [TaskRecord(id, fields) for id, fields in page]
