"""Writes finished runs to the external storage. Every agent that has the storage takes part.

While the archive is on, a run that finishes joins a queue and gets no expiry (`lua/lib/archive_queue.lua`). An agent
writes the run, and only then sets the expiry. The object key depends only on the run, so repeating a write after a
crash creates no duplicate.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext

from streammesh.runs.archive_format import RunCopy, folder_of
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.serialization.large_reference import MARK
from streammesh.store.external_storage import ExternalStorage
from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.wire.error_text import error_text
from streammesh.wire.keys import Keys

#: How many runs of a shard an agent writes concurrently.
BATCH = 16


class Archiver:
    """Archives the runs of one mesh. Another agent takes over a run that is not written within ``lease`` seconds."""

    def __init__(self, store: Store, keys: Keys, journal: Journal, storage: ExternalStorage, lease: float) -> None:
        self._store = store
        self._keys = keys
        self._journal = journal
        self._storage = storage
        self._lease = lease
        #: Only one run with large values is in memory at a time.
        self._large = asyncio.Lock()

    async def turn_on(self) -> None:
        """Keep every run that finishes from now on until it is archived."""
        for shard in range(self._keys.shards):
            await self._take(shard, 0)

    async def archive(self, shard: int) -> None:
        """Archive the runs that wait in a shard. After an error, record it for `streammesh doctor` and raise it."""
        state = self._keys.archive_state(shard)
        while members := await self._take(shard, BATCH):
            outcomes = await asyncio.gather(*(self._archive(shard, one) for one in members), return_exceptions=True)
            for error in outcomes:
                if isinstance(error, BaseException):
                    await self._store.command("HSET", state, "error", error_text(error))
                    raise error
            await self._store.command("HDEL", state, "error")

    async def _take(self, shard: int, count: int) -> list[str]:
        args = [self._storage.where, count, int(self._lease * 1000)]
        members: list[str] = await self._store.run("archive_take", [self._keys.prefix(shard)], args)
        return members

    async def _archive(self, shard: int, member: str) -> None:
        head = await self._head(member)
        if head is None:
            await release(self._store, self._keys, shard, member, "")
            return
        run = RunCopy(head, [text async for text in self._journal.read(member.removeprefix("replaced "))])
        async with self._large if any(MARK in text for text in run.texts) else nullcontext():
            run = await run.inlined(self._journal.values.inline)
            # If the run was retried, replaced or archived meanwhile, the copy may be incomplete.
            if _version(await self._head(member)) != _version(head):
                return
            key = run.key
            await self._storage.put(key, run.lines())
        if "retries" in head.fields:
            await self._delete_superseded(head.id, key)
        if await release(self._store, self._keys, shard, member, _version(head)) != "ok":
            # This write was slow, and may have arrived after that of a retry.
            await self._delete_superseded(head.id, key)

    async def _head(self, member: str) -> RunRecord | None:
        """Return the record of a queue member, or None if the run no longer waits for the archive."""
        if member.startswith("replaced "):
            id, text = await self._store.command("HMGET", self._keys.large(member.partition(" ")[2]), "id", "head")
            fields = json.loads(text or "{}")
        else:
            id, fields = member, fields_of(await self._store.command("HGETALL", self._keys.run(member)))
        return None if fields.pop("archive", "done") == "done" else RunRecord(id, fields)

    async def _delete_superseded(self, id: str, key: str) -> None:
        """Delete the copies of a run from before its last retry."""
        same_life = key.rpartition("-")[0]
        keys = sorted([found.key async for found in self._storage.list(folder_of(id))])
        for old in [other for other in keys if other.rpartition("-")[0] == same_life][:-1]:
            await self._storage.delete(old)


def _version(head: RunRecord | None) -> str:
    """Identify one ending of a run. `archive_release.lua` builds the same string."""
    return " ".join(head.fields.get(name, "") for name in ("started_at", "generation", "retries")) if head else ""


async def release(store: Store, keys: Keys, shard: int, member: str, version: str) -> str:
    """Remove a member from the archive queue, and return the reply of `archive_release.lua`."""
    reply: str = await store.run("archive_release", [keys.prefix(shard)], [member, version])
    return reply


async def turn_off(store: Store, keys: Keys) -> int:
    """Let runs expire without being archived. Return how many were waiting."""
    count = 0
    for shard in range(keys.shards):
        await store.command("DEL", keys.archive_state(shard))
        while members := await store.command("ZRANGE", keys.archive_queue(shard), 0, BATCH - 1):
            count += (await asyncio.gather(*(release(store, keys, shard, one, "off") for one in members))).count("ok")
    return count
