"""Notices that the storage has gone back in time, as in a restore or a failover, and archives the lost runs again.

Redis has the key of the object that was archived last. A storage that has lost any writes has lost that one too. Agents
then check every archived run that Redis still has. If the object was deleted on purpose, that search finds nothing.
"""

from __future__ import annotations

import asyncio
import logging

from streammesh.runs.archive.file_format import place_of
from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.runs.record import RunRecord
from streammesh.store.storage.external_storage import ExternalStorage

_log = logging.getLogger("streammesh.agent")


class LostRuns:
    """One agent's part in the search. Its position is in Redis, so any agent can continue it."""

    def __init__(self, queue: ArchiveQueue, storage: ExternalStorage) -> None:
        self._queue = queue
        self._storage = storage
        #: By shard: the last object at the previous look. A write that follows a restore can hide the loss otherwise.
        self._seen: dict[int, str] = {}

    async def look(self, shard: int) -> bool:
        """Check the last object, or the next runs of a search. Return whether there is more to do."""
        last, position = await self._queue.act(shard, "watch")
        keys = {last, self._seen.get(shard, last)} if last else set()
        found = await asyncio.gather(*map(self._storage.exists, keys))
        if missing := [key for key, exists in zip(keys, found, strict=True) if not exists]:
            await self._queue.act(shard, "search", last if last in missing else "")
            self._seen.pop(shard, None)
            return True
        if last:
            self._seen[shard] = last
        if position:
            await self._search(shard, position)
        return bool(position)

    async def _search(self, shard: int, position: str) -> None:
        async def check(id: str, life: str, finished_at: str, retries: str) -> None:
            head = RunRecord(id, {"finished_at": finished_at, "retries": retries})
            key, exists = await place_of(self._storage, head, life)
            if exists:
                found.append(f"{finished_at} {id} {key}")
            else:
                lost.append(id)

        following, *runs = await self._queue.act(shard, "archived", position)
        found, lost = list[str](), list[str]()
        for start in range(0, len(runs), 16):
            await asyncio.gather(*(check(*run.split(" ")) for run in runs[start : start + 16]))
        gone = await self._queue.act(shard, "searched", position, following, max(found, default=""), *lost)
        if again := [id for id in lost if id not in gone]:
            _log.warning(
                "the storage has lost %d archived runs, such as %s; archiving them again", len(again), again[0]
            )
        if gone:
            _log.error("the storage has lost the only copy of the histories of these runs: %s", " ".join(gone))
