"""Writes finished runs and generations to the external storage. Every agent that has the storage takes part.

While the archive is on, a run that finishes joins a queue and gets no expiry (`lua/lib/archive_queue.lua`). An agent
writes the run, and only then sets the expiry. An object is never replaced, and repeating a write after a crash creates
no duplicate (see `place_of`). `lua/lib/archive_attempts.lua` describes how a run that crashes agents is set aside.

If a failover of the storage could lose the write, the run stays queued, and is released by a later attempt that finds
its object. `lost_runs` repairs the losses that come to light after a release.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext, suppress
from functools import cache
from itertools import chain
from typing import Any, NamedTuple, TypeVar

from streammesh.errors import Forbidden, MeshError, StoreUnavailable
from streammesh.runs.archive.cleanup import clean_up, outdated_copies
from streammesh.runs.archive.file_format import StreamedRun, life_of, place_of, stored_record
from streammesh.runs.archive.lost_runs import LostRuns
from streammesh.runs.archive.queue import UNATTENDED_AFTER_MS, ArchiveQueue
from streammesh.runs.archive.run_writer import RunLines
from streammesh.runs.packing.stored_form import packed_length
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal, JournalChanged, is_placeholder
from streammesh.serialization.large_reference import MARK
from streammesh.store.batcher import Batch
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.storage.external_storage import ExternalStorage
from streammesh.store.storage.value_chunks import UnreadableValue
from streammesh.store.store import Store
from streammesh.wire.error_text import error_text
from streammesh.wire.keys import Keys
from streammesh.wire.text_checks import truncated

#: How many runs of a shard an agent leases together, and how many runs it writes concurrently in all shards.
BATCH, CONCURRENT_WRITES = 64, 64
#: A larger run needs full read and upload buffers, so an agent writes only one such run at a time.
SMALL_RUN_BYTES = 512 * 1024
#: A journal of up to this many records is read in one round trip with the run's record.
SHORT_JOURNAL = 32
#: A shard that is silent for this long, and for a lease, gives up its turns to the other shards.
SHARD_PATIENCE_S = 10.0
#: These errors are not the fault of a run.
_OUTAGES = (StoreUnavailable, Forbidden)

_T = TypeVar("_T")
_log = logging.getLogger("streammesh.agent")


class _Write(NamedTuple):
    """A run and the key of its object, which ``existed`` before this attempt, or may exist after an interruption."""

    run: StreamedRun
    key: str
    existed: bool


class Archiver:
    """Archives the runs of one mesh. Another agent takes over a run whose ``lease``, in seconds, is not renewed."""

    def __init__(self, store: Store, keys: Keys, journal: Journal, storage: ExternalStorage, lease: float) -> None:
        self._store = store
        self._keys = keys
        self._journal = journal
        self._storage = storage
        self._lease = lease
        self._queue = ArchiveQueue(store, keys)
        self._lost = LostRuns(self._queue, storage)
        #: A shard's runs share their round trips. That keeps them in step, so they also share SQL transactions.
        self._reads = cache(lambda shard: Batch(self._read_all))
        self._turns = asyncio.Semaphore(CONCURRENT_WRITES)
        self._large, self._suspect = asyncio.Lock(), asyncio.Lock()
        #: For each shard, the members whose attempt does not count. They are kept until Redis can be told.
        self._excused: list[set[str]] = [set() for _ in range(keys.shards)]

    async def turn_on(self) -> None:
        """Keep every run that finishes from now on until it is archived. The storage need not be available."""
        for shard in range(self._keys.shards):
            await self._queue.act(shard, "on", self._storage.where)

    async def archive(self, shard: int) -> None:
        """Archive the runs that wait in a shard. After an outage, record it for `streammesh doctor` and raise it."""
        await self._excuse(shard)
        try:
            while await self._next_batch(shard):
                await self._store.command("HDEL", self._keys.archive_state(shard), "error")
        except _OUTAGES as error:
            await self._queue.act(shard, "error", self._storage.where, error_text(error), UNATTENDED_AFTER_MS)
            raise

    async def _next_batch(self, shard: int) -> bool:
        """Archive some runs, and return whether there may be more."""
        await self._storage.verify(owner=True)
        searching = await self._lost.look(shard)
        members, suspect_waits, cleanups = await self._take(shard, alone=False)
        await self._archive_batch(shard, members, self._turns)
        for cleanup in cleanups:
            if await clean_up(self._storage, self._queue, shard, cleanup):
                await self._store.command("ZREM", self._keys.archive_cleanups(shard), cleanup)
        if suspect_waits:
            async with self._all_turns():
                suspects, *_ = await self._take(shard, alone=True)
                await self._archive_batch(shard, suspects, asyncio.Semaphore())
        return bool(members) or suspect_waits or searching

    @asynccontextmanager
    async def _all_turns(self) -> AsyncIterator[None]:
        async with self._suspect, AsyncExitStack() as turns:
            for _ in range(CONCURRENT_WRITES):
                await turns.enter_async_context(self._turns)
            yield

    async def _take(self, shard: int, *, alone: bool) -> tuple[list[str], bool, list[str]]:
        """Lease runs. Return them, whether a suspect waits, and the cleanups that are due."""
        args = [self._storage.where, BATCH, int(self._lease * 1000), "1" if alone else ""]
        taking = self._store.run("archive_take", [self._keys.prefix(shard)], args)
        members, suspect_waits, set_aside, cleanups = await self._in_time(taking)
        for member in set_aside:
            _log.error("run=%s is set aside, because every attempt to archive it failed; see streammesh doctor", member)
        return members, bool(suspect_waits), cleanups

    async def _archive_batch(self, shard: int, members: list[str], turns: asyncio.Semaphore) -> None:
        if not members:
            return
        # A write is stopped by letting its timeout expire.
        writes: dict[str, asyncio.Timeout] = {}
        unsettled = set(members)

        async def attempt(member: str, lag: float) -> None:
            try:
                if await self._archive(shard, member, turns, writes, lag):
                    unsettled.remove(member)
            except _OUTAGES:
                raise
            except Exception as error:
                unsettled.remove(member)
                await self._in_time(self._queue.act(shard, "blame", member, truncated(error_text(error))))
                raise

        renewal = asyncio.create_task(self._renew(shard, writes))
        try:
            lag = await self._storage.lag()
            outcomes = await asyncio.gather(*(attempt(member, lag) for member in members), return_exceptions=True)
        finally:
            renewal.cancel()
            self._excused[shard] |= unsettled
            with suppress(MeshError):
                await self._excuse(shard)
        for error in outcomes:
            if error is not None:
                raise error

    async def _excuse(self, shard: int) -> None:
        if members := set(self._excused[shard]):
            await self._in_time(self._queue.act(shard, "excuse", *members))
            self._excused[shard] -= members

    async def _renew(self, shard: int, writes: dict[str, asyncio.Timeout]) -> None:
        """Renew the leases of ``writes``. Stop a write if its run has left the queue, or Redis is unavailable."""
        while True:
            await asyncio.sleep(self._lease / 3)
            try:
                lost = await self._in_time(self._queue.act(shard, "renew", int(self._lease * 1000), *writes))
            except MeshError:
                lost = [*writes]
            for member in lost:
                if write := writes.pop(member, None):
                    write.reschedule(0)

    async def _archive(
        self, shard: int, member: str, turns: asyncio.Semaphore, writes: dict[str, asyncio.Timeout], lag: float
    ) -> bool:
        """Write a run and release it. Return whether the attempt is settled."""
        started: list[_Write] = []
        version: str | None = None
        write = asyncio.timeout(None)
        try:
            async with write:
                writes[member] = write
                async with turns:
                    version = await self._write(shard, member, started)
        except JournalChanged:
            pass
        except TimeoutError:
            if not write.expired():
                raise
        except _OUTAGES:
            # The storage may have completed the write without confirming it.
            if started:
                await self._delete_if_erased(shard, started[0])
            raise
        finally:
            writes.pop(member, None)
        reply = "changed"
        if version is not None:
            key, hold = (started[0].key, 0.0 if started[0].existed else lag) if started else ("", 0.0)
            reply = await self._in_time(self._queue.release(shard, member, version, key, hold))
        if started and reply != "ok" and not await self._delete_if_erased(shard, started[0]):
            # This write was slow, and may have arrived after that of a retry.
            run = started[0].run
            retried = fields_of(await self._in_time(self._store.command("HGETALL", self._keys.run(run.head.id))))
            if retried.get("archive") == "done":
                await self._delete_failed_copies(shard, RunRecord(run.head.id, retried), run.life, run.head.id)
        return reply != "changed"

    async def _write(self, shard: int, member: str, started: list[_Write]) -> str:
        """Write a run, unless it needs no write, and return its version. Raises JournalChanged."""
        id = member.removeprefix("replaced ")
        reads = ("LRANGE", self._keys.journal(id), 0, SHORT_JOURNAL), ("HGETALL", self._keys.archive_excluded(shard))
        record, items, excluded = await self._reads(shard).put([self._head_command(member), *reads])
        if (head := _head_in(member, record)) is None:
            return ""
        # Release 0.3 queued every run, even if its workflow had opted out.
        if f"{head.workflow}@{head.fields.get('version', '1')}".removesuffix("@1") in fields_of(excluded):
            return _version(head)
        whole = _whole_run(head, list_of(items))
        length = 0 if whole else await self._store.command("LLEN", self._keys.journal(id))
        small = await self._journal.weigh(id, length, SMALL_RUN_BYTES, page=32) <= SMALL_RUN_BYTES
        lines = RunLines(self._store, self._keys, self._storage)
        async with nullcontext() if small else self._large:
            while True:
                # Only a large result makes the loop repeat.
                run, whole = whole or await self._journal.streamed(head, id), None
                key, written = await place_of(self._storage, run.head, run.life)
                started[:] = [_Write(run, key, written)]
                with suppress(UnreadableValue):
                    if not written:
                        async with aclosing(self._checked(shard, member, run, lines)) as pieces:
                            await self._storage.put(key, pieces, replace=False)
                    break
        for error in lines.unreadable.values():
            _log.warning("run=%s is archived with a reference in place of a value: %s", head.id, error)
        if "retries" in head.fields:
            await self._delete_failed_copies(shard, head, run.life, id)
        return _version(head)

    async def _delete_failed_copies(self, shard: int, head: RunRecord, life: str, journal: str) -> None:
        """Delete the objects that were written before the run was retried. The journal still shows those failures."""
        for key in await outdated_copies(self._storage, head, life, self._journal.read(journal)):
            await clean_up(self._storage, self._queue, shard, f"erased {key}")

    async def _checked(self, shard: int, member: str, run: StreamedRun, lines: RunLines) -> AsyncGenerator[bytes, None]:
        async with aclosing(lines.of(run)) as pieces:
            async for piece in pieces:
                yield piece
        # If the run was retried, replaced, erased or archived meanwhile, the copy may be incomplete.
        (record,) = await self._reads(shard).put([self._head_command(member)])
        if _version(_head_in(member, record)) != _version(run.head):
            raise JournalChanged

    async def _delete_if_erased(self, shard: int, write: _Write) -> bool:
        """Delete the object if its run was erased during the write. A run that has merely expired keeps its object."""
        field = f"erased {write.run.head.id} {write.run.life}"
        if erased := await self._in_time(self._store.command("HEXISTS", self._keys.archive_state(shard), field)):
            await clean_up(self._storage, self._queue, shard, f"erased {write.key}")
        return bool(erased)

    async def _read_all(self, groups: list[list[Any]]) -> list[list[Any]]:
        replies = iter(await self._store.commands(chain(*groups)))
        return [[next(replies) for _ in group] for group in groups]

    def _head_command(self, member: str) -> tuple[str, ...]:
        if member.startswith("replaced "):
            return "HMGET", self._keys.large(member.partition(" ")[2]), "id", "head"
        return "HGETALL", self._keys.run(member)

    async def _in_time(self, call: Awaitable[_T]) -> _T:
        """Limit a Redis call, which on an agent would wait for the server indefinitely."""
        limit = max(self._lease, SHARD_PATIENCE_S)
        try:
            async with asyncio.timeout(limit):
                return await call
        except TimeoutError:
            raise StoreUnavailable(
                f"Redis did not answer the archiver within {limit:g} s; check that Redis is reachable"
            ) from None


def _head_in(member: str, reply: Any) -> RunRecord | None:
    """Return the record of a queue member, or None if the run no longer waits for the archive."""
    if isinstance(reply, Exception):
        raise MeshError(f"the record of {member} cannot be read: {reply}")
    id, fields = (
        (reply[0], json.loads(reply[1] or "{}")) if member.startswith("replaced ") else (member, fields_of(reply))
    )
    return None if fields.pop("archive", "done") == "done" else stored_record(id, fields)


def _whole_run(head: RunRecord, items: list[str]) -> StreamedRun | None:
    """Return the run if ``items`` are its whole journal. That saves most runs half of their round trips."""
    if not 0 < len(items) <= SHORT_JOURNAL or packed_length(items[0]):
        return None
    if any(MARK in text or is_placeholder(text) for text in items):
        return None

    async def texts() -> AsyncIterator[str]:
        for text in items:
            yield text

    return StreamedRun(head, life_of(items[0]), len(items), texts())


def _version(head: RunRecord | None) -> str:
    """Identify one ending of a run. `archive_release.lua` builds the same string."""
    return " ".join(head.fields.get(name, "") for name in ("finished_at", "generation", "retries")) if head else ""
