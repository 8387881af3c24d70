"""Lists tasks. A list is not a consistent snapshot.

Only headers are indexed, so that tasks without headers cost nothing extra. Without a header filter, the first page
comes from the queues and the most recently finished tasks, in one call per shard. Other pages scan the records.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha1

from streammesh.errors import Forbidden
from streammesh.inspection.list_filters import LOOKED_AT, check_limit
from streammesh.inspection.paging import Found, Query
from streammesh.store.store import Store
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.wire.keys import Keys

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
    "follows",
    "reason",
    "error",
    "progress",
)
#: The maximum number of capabilities that the first page covers.
MAX_CAPABILITIES = 500
_MARK_LENGTH = 6


@dataclass(frozen=True, slots=True)
class Listed:
    """A page of task records, newest first. `cursor` leads to the next page, and is None on the last one.

    `complete` is false if a needed scan was skipped or denied, so that the page may be shorter than it should be.
    """

    records: tuple[TaskRecord, ...]
    complete: bool
    cursor: str | None = None


def _mark(id: str) -> str:
    return urlsafe_b64encode(sha1(id.encode(errors="replace")).digest()).decode()[:_MARK_LENGTH]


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
        until: datetime | None = None,
        prefix: str | None = None,
        cursor: str | None = None,
        looked_at: int = LOOKED_AT,
        fill: bool = False,
    ) -> Listed:
        """Return up to `limit` tasks in one of `states`, newest first. See `Mesh.tasks` for the filters.

        One script call examines up to `looked_at` tasks. With `fill`, a short first page is filled by a scan instead
        of being marked incomplete. Raises `InvalidPayload`.
        """
        # The first page is not strictly the newest tasks, so its cursor lists the tasks that later pages must skip.
        position, _, marks = cursor.partition("@") if isinstance(cursor, str) else (cursor, "", "")
        query = Query.of("task", FIELDS, states, capability, headers, prefix, since, until, position)
        shown = {marks[at : at + _MARK_LENGTH] for at in range(0, len(marks), _MARK_LENGTH)}
        count = check_limit(limit) + 1 + len(shown)
        found: Found = {}
        complete, first_page = False, not (prefix or until or cursor)
        if query.headers:
            found, complete = await query.search(self._store, self._keys, count, looked_at)
        elif first_page:
            found, complete, now = await self._recent(query, count, looked_at)
            if len(found) > limit or not (complete or (fill and len(found) < limit)):
                ids, _ = query.newest(found, limit)
                records = tuple(TaskRecord(id, found[id]) for id in ids)
                return Listed(records, complete, f"{now}_0@{''.join(map(_mark, ids))}")
        if not complete:
            try:
                found |= await query.scan(self._store, self._keys, count)
                complete = True
            except Forbidden:
                if not (query.headers or first_page):
                    raise
        ids, following = query.newest({id: found[id] for id in found if _mark(id) not in shown}, limit)
        records = tuple(TaskRecord(id, found[id]) for id in ids)
        return Listed(records, complete, f"{following}@{marks}" if following and marks else following)

    async def _recent(self, query: Query, count: int, looked_at: int) -> tuple[Found, bool, str]:
        """Return up to `count` recent tasks per shard, whether none was out of reach, and the current time."""
        arguments = (looked_at, count, MAX_CAPABILITIES, query.name, query.since, f" {' '.join(query.states)} ")
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(*(self._store.view("tasks", shard, *arguments, *FIELDS) for shard in shards))
        found = query.rows(row for _, rows, _ in replies for row in rows if row[1] in query.states)
        return found, all(complete for complete, _, _ in replies), max(now for _, _, now in replies)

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
        query = Query.of("task", FIELDS[:3], states, capability, headers, None, since, None, None)
        async for batch in query.batches(self._store, self._keys):
            yield list(batch)
