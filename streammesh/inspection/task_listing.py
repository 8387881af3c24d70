"""Lists tasks. A list is not a consistent snapshot.

Only headers are indexed, so that tasks without headers cost nothing extra. Without a header filter, the first page
comes from the queues and the most recently finished tasks, in one call per shard. Other pages scan the records.
One scan serves all following pages. It remembers only positions, and those of every state, because a state can change
before its page is read. A task that is retried, or whose ID is reused, gets a new position above every cursor.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64encode
from bisect import bisect_left
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import sha1

from streammesh.errors import Forbidden
from streammesh.inspection.list_filters import LOOKED_AT, check_limit
from streammesh.inspection.overview import MeshOverview
from streammesh.inspection.paging import Found, Query
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.store.lenient_replies import list_of
from streammesh.store.shared_reads import SHARED
from streammesh.store.store import Store
from streammesh.tasks.record import TaskRecord, TaskState
from streammesh.wire.keys import Keys
from streammesh.wire.times import iso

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
#: How long a scan waits for its next page, and how many scans a client remembers.
KEPT_S, MAX_KEPT = 60.0, 16
_MARK_LENGTH = 6


@dataclass(frozen=True, slots=True)
class Listed:
    """A page of task records, newest first. `cursor` leads to the next page, and is None on the last one.

    `complete` is false if a needed scan was skipped or denied, so that the page may be shorter than it should be.
    `costly` is true if reading the page again would take a scan or several script calls.
    """

    records: tuple[TaskRecord, ...]
    complete: bool
    cursor: str | None = None
    costly: bool = False


def _mark(id: str) -> str:
    return urlsafe_b64encode(sha1(id.encode(errors="replace")).digest()).decode()[:_MARK_LENGTH]


class TaskListing:
    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        #: The ascending positions of a scan, by the cursor and the filters of the one page that may use them.
        self._kept: dict[tuple[str, ...], list[str]] = {}

    async def running_on(self, agent: AgentInfo) -> list[str]:
        """Return the IDs of the tasks that run on an agent, from the newest 100 running tasks of each capability."""
        pages = [await self.tasks({TaskState.RUNNING}, capability, 100) for capability in queues_of(agent)]
        return [record.id for page in pages for record in page.records if record.agent == agent.id]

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
        positions: list[str] = []
        complete, costly, first_page = False, False, not (prefix or until or cursor)

        def is_wanted(id: str, row: Mapping[str, str]) -> bool:
            return row.get("state") in states and query.position(id, row) >= query.since and _mark(id) not in shown

        if query.headers:
            found, complete, costly = await query.search(self._store, self._keys, count, looked_at)
        elif first_page:
            found, complete, now = await self._recent(query, count, looked_at)
            if len(found) > limit or not (complete or (fill and len(found) < limit)):
                ids, _ = query.newest(found, limit)
                records = tuple(TaskRecord(id, found[id]) for id in ids)
                return Listed(records, complete, f"{now}_0@{''.join(map(_mark, ids))}")
        if not complete:
            try:
                scanned, positions = await self._scan(query, limit + 1, is_wanted)
                found, complete, costly = found | scanned, True, True
            except Forbidden:
                if not (query.headers or first_page):
                    raise
        ids, following = query.newest({id: found[id] for id in found if _mark(id) not in shown}, limit)
        if following and positions and (bound := following.replace("_", " ", 1)) <= positions[-1]:
            self._kept[key := (bound, query.name, query.prefix, *query.headers)] = positions
            asyncio.get_running_loop().call_later(KEPT_S, self._kept.pop, key, None)
            if len(self._kept) > MAX_KEPT:
                del self._kept[next(iter(self._kept))]
        records = tuple(TaskRecord(id, found[id]) for id in ids)
        return Listed(records, complete, f"{following}@{marks}" if following and marks else following, costly)

    async def _scan(
        self, query: Query, count: int, is_wanted: Callable[[str, Mapping[str, str]], bool]
    ) -> tuple[Found, list[str]]:
        """Return at least the newest `count` wanted tasks, and the positions that later pages can rely on."""
        SHARED.set(None)  # as in `Query.search`
        found: Found = {}
        if positions := self._kept.pop((query.before, query.name, query.prefix, *query.headers), []):
            start, size = bisect_left(positions, query.before), min(count, LOOKED_AT)
            while start > 0 and len(found) < count and positions[start - 1] >= query.since:
                ids = {place.partition(" ")[2]: place for place in positions[max(0, start - size) : start]}
                replies = await self._store.commands([("HMGET", self._keys.task(id), *FIELDS) for id in ids])
                rows = query.rows([id, *list_of(reply)] for id, reply in zip(ids, replies, strict=True)).items()
                found |= {id: row for id, row in rows if query.position(id, row) == ids[id] and is_wanted(id, row)}
                start, size = start - size, min(2 * size, LOOKED_AT)
            return found, positions
        began = iso(await MeshOverview(self._store, self._keys).now_ms())
        async for batch in replace(query, states=tuple(TaskState), since="").batches(self._store, self._keys):
            # The scan may miss tasks that arrive after it began, so it cannot serve a cursor among those.
            positions += [place for id, row in batch.items() if (place := query.position(id, row)) < began]
            found = query.trimmed(found | {id: row for id, row in batch.items() if is_wanted(id, row)}, count)
        return found, sorted(positions)

    async def _recent(self, query: Query, count: int, looked_at: int) -> tuple[Found, bool, str]:
        """Return up to `count` recent tasks per shard, whether none was out of reach, and the current time."""
        arguments = (looked_at, count, MAX_CAPABILITIES, query.name, query.since, f" {' '.join(query.states)} ")
        shards = [self._keys.prefix(shard) for shard in range(self._keys.shards)]
        replies = await asyncio.gather(*(self._store.view("tasks", shard, *arguments, *FIELDS) for shard in shards))
        found = query.rows(row for _, rows, _ in replies for row in rows if row[1] in query.states)
        return found, all(complete for complete, _, _ in replies), max(now for _, _, now in replies)
