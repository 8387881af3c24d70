"""Carries out an erasure: searches, deletes what it found, and repeats that until nothing is left.

The script that deletes a run or task also notes its ID in the erasure's hash. After an interruption, the same filter
reads those notes, and so still finds the descendants and traces of what is gone. The notes are deleted last.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

from streammesh.erasure.archive_search import ArchiveSearch
from streammesh.erasure.outbox_rows import OutboxRows
from streammesh.erasure.redis_search import RedisSearch
from streammesh.erasure.schedules import ErasedSchedules
from streammesh.erasure.selection import ErasedWork, Item, Selection
from streammesh.erasure.shard_reads import batches
from streammesh.erasure.shared_work import SharedWork, kept_warning
from streammesh.erasure.topic_messages import TopicMessages
from streammesh.erasure.traces import GRACE_MS, TraceCleanup
from streammesh.erasure.unheld_values import delete_unheld_values, has_values_in_storage, register_stray_values
from streammesh.errors import ConfigError, MeshError
from streammesh.store.lenient_replies import fields_of, number
from streammesh.store.long_change import LongChange
from streammesh.store.store import Store
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys

#: How many items one script call deletes.
BATCH = 50
#: How often new matches are deleted before the erasure gives up.
MAX_ROUNDS = 10
#: How long waiters get to read their error before it is deleted. A slower waiter finds out when it polls the record.
NOTICE_S = 0.5


@dataclass(frozen=True, slots=True)
class Erased:
    """The numbers of objects that `Mesh.erase` has deleted, or would delete in a dry run.

    - ``runs``, ``tasks``: The records in Redis, including child runs and the tasks of runs.
    - ``archived``: The objects in the archive. Each generation counts, and a run can also count in ``runs``.
    - ``dead_letters``: The dead letters.
    - ``messages``: The messages in topics, read or unread.
    - ``warnings``: One message for each kind of data that remains because it is shared or its owner is unknown, for
      each SQL outbox whose rows may remain, and for each matching schedule that an agent has declared.
    - ``outbox_rows``: The waiting and the sent rows of SQL outboxes. A dry run does not count them.
    - ``schedules``: The schedules that clients have created.
    """

    runs: int
    tasks: int
    archived: int
    dead_letters: int
    warnings: tuple[str, ...]
    outbox_rows: int = 0
    messages: int = 0
    schedules: int = 0


class Erasure:
    """One erasure. Call `find`, and then `carry_out` with its result."""

    def __init__(self, store: Store, keys: Keys, selection: Selection, *, expired_events: bool = False) -> None:
        self._store = store
        self._keys = keys
        self._change = LongChange(store)
        self._shards = range(keys.shards)
        self._selection = selection
        self._expired_events = expired_events
        self._erased = ErasedWork(selection, keys)
        self._archive = store.external and ArchiveSearch(store.external, keys, self._erased)
        self._shared = SharedWork(store, keys, selection)
        self._outboxes = OutboxRows(store, keys, selection, self._shared)
        self._messages = TopicMessages(store, keys, selection, self._change, self._shared)
        self.schedules = ErasedSchedules(store, keys, selection)
        #: Shard -> the fields of its notes that this erasure has taken into account.
        self._notes: dict[int, set[str]] = {shard: set() for shard in self._shards}
        #: Shard -> the ms until which an archiver may write an erased run.
        self._leases: dict[int, float] = {}
        self._stopped_work = False
        self._unidentified_letters = 0
        #: Receives the name of the current phase, and the number of items that were just processed.
        self.on_progress: Callable[[str, int], object] = lambda phase, count: None

    async def find(self) -> list[Item]:
        """Return what the erasure would delete now. This only reads."""
        await self._check_storage()
        await self.schedules.find()
        await self._outboxes.find(int(await self._now_ms(0)))
        for shard in self._shards:
            notes = await self._store.command("HGETALL", self._keys.erasure(self._selection.digest, shard))
            for name, lease in fields_of(notes).items():
                self._take_note(shard, name, number(lease))
                self._stopped_work = True
        items = await self._search()
        await self._messages.find()
        return items

    async def carry_out(self, items: list[Item]) -> Erased:
        """Delete ``items`` and whatever else is found to belong to the erasure. Raises Unconfirmed at its end."""
        with self._change:
            return await self._carry_out(items)

    async def _carry_out(self, items: list[Item]) -> Erased:
        if self._store.external is not None:
            await self._store.external.verify(owner=True)
        # First, so that no occurrence starts after the last search.
        await self.schedules.remove(self._change)
        deleted: set[Item] = set()
        for _ in range(MAX_ROUNDS):
            deleted.update(await self._delete(items))
            # Before the next search, which finds what a relay has sent in the meantime.
            await self._outboxes.delete(self._erased.run_ids())
            await self._messages.delete()
            await asyncio.gather(self._outwait_archivers(), self._outwait_replica())
            # An entry of a damaged index can outlast its deletion. It has only a digest and an ID.
            if not (items := [item for item in await self._search() if item.stamp is not None or item not in deleted]):
                break
        else:
            raise MeshError(
                f"erase has deleted the matching tasks and runs {MAX_ROUNDS} times, but new ones keep arriving, such "
                f"as {items[0].id}; stop the clients and schedules that start this work, and erase again"
            )
        warnings = await self._delete_remains()
        for shard, names in self._notes.items():
            key = self._keys.erasure(self._selection.digest, shard)
            for batch in batches(names):
                await self._store.command("HDEL", key, *batch)
        if damage := self._damage():
            raise MeshError(f"the erasure is incomplete: {damage}. All other matching data was erased")
        return self.summary(deleted, warnings)

    def summary(self, items: Iterable[Item], warnings: Sequence[str] = ()) -> Erased:
        """Count ``items``, and add the warnings of the search."""
        records = [item for item in items if item.stamp is not None]
        counts = Counter(item.kind for item in records)
        found = [
            *warnings,
            *self.schedules.warnings,
            *self._outboxes.warnings.values(),
            *filter(None, [self._damage()]),
        ]
        if self._unidentified_letters:
            found.append(
                f"{self._unidentified_letters} dead letters were kept, because they have no headers and their task "
                f"records have expired; review them with `{command_line('dead ls')}`"
            )
        found += [*self._shared.warnings, *self._messages.warnings, *kept_warning(self._outboxes.kept)]
        # The generations that wait for the archive are part of their run.
        runs = len({(item.id, item.life) for item in records if item.kind in ("run", "replaced")})
        tasks = counts["task"] + counts["entry"]
        return Erased(
            runs,
            tasks,
            counts["archived"],
            counts["letter"],
            tuple(found),
            self._outboxes.deleted,
            self._messages.count,
            len(self.schedules.names),
        )

    def _damage(self) -> str:
        if not (self._archive and self._store.external and (damaged := self._archive.unidentified())):
            return ""
        return (
            f"{len(damaged)} archived runs in {self._store.external.where} are damaged, so erase cannot tell whether "
            f"they match: {', '.join(damaged[:10])}{', …' if len(damaged) > 10 else ''}; inspect them, and delete or "
            "restore them"
        )

    async def _check_storage(self) -> None:
        if self._store.external is not None:
            await self._store.external.verify()
            return
        # Archived runs stay after the archive is turned off. A mesh that only 0.3 has used has no identity yet.
        used = await self._store.command("HEXISTS", self._keys.storage, "id")
        for shard in self._shards:
            used = used or await self._store.command("EXISTS", self._keys.archive_state(shard))
            used = used or await has_values_in_storage(self._store, self._keys, shard)
        if used:
            raise ConfigError(
                "erase cannot reach the mesh's archived runs or large values, because this process has no external "
                "storage configured; set STREAMMESH_STORAGE_URL. If that storage no longer exists, set the variable "
                f"to an empty directory and run `{command_line('storage adopt --force')}`"
            )

    def _take_note(self, shard: int, name: str, lease: float) -> None:
        kind, _, rest = name.partition(" ")
        id, _, life = rest.partition(" ")
        self._notes[shard].add(name)
        self._leases[shard] = max(lease, self._leases.get(shard, 0.0))
        if kind == "run":
            self._erased.add_run(id, life)
        else:
            self._erased.add_task(rest)

    async def _search(self) -> list[Item]:
        """Search until a pass finds no new root, because only the relatives of known roots are examined."""
        items: list[Item] = []
        for _ in range(MAX_ROUNDS):
            searches = [RedisSearch(self._store, self._keys, shard, self._erased) for shard in self._shards]
            # This saves the second pass.
            for search in searches:
                self._erased.examine(await search.indexed_ids())
            roots, failed_at = len(self._erased.roots), self._store.failed_at
            items = await self._search_once(searches)
            # A scan that continued on another server may have skipped keys.
            if len(self._erased.roots) == roots and self._store.failed_at == failed_at:
                break
        else:
            if not items:
                raise MeshError(
                    "erase could not finish searching, because the connection to Redis broke during every attempt; "
                    "check Redis, then erase again"
                )
        return items

    async def _search_once(self, searches: list[RedisSearch]) -> list[Item]:
        self.on_progress("searching", 0)
        for search in searches:
            await search.run()
        found = {item for search in searches for item in search.items}
        # A run leaves Redis only after it is archived, so this order misses none.
        if self._archive:
            found |= await self._archive.run(lambda: self.on_progress("searching", 1))
        await self._shared.read_joins()
        items = self._erased.choose(self._shared.spare(found))
        self._unidentified_letters = len({letter for search in searches for letter in search.unidentified} - {*items})
        return items + (self._archive.identify_damaged() if self._archive else [])

    async def _delete(self, items: list[Item]) -> list[Item]:
        """Delete the items in their order. Return those that had not changed since the search."""
        deleted, header = [], self._selection.header
        for shard, group in groupby(items, key=lambda item: item.shard):
            for batch in batches(group, BATCH):
                args = [self._selection.digest, len(header), *header, *header.values()]
                for item in batch:
                    args += [item.kind, item.id, item.life, item.where, "?" if item.stamp is None else item.stamp]
                stopped, changed, notes = await self._change.run("erase_records", [self._keys.prefix(shard)], args)
                self._stopped_work |= bool(stopped)
                for name, lease in fields_of(notes).items():
                    self._take_note(shard, name, number(lease))
                if storage := self._store.external:
                    await asyncio.gather(*(storage.delete(item.where) for item in batch if item.kind == "archived"))
                if self._archive:
                    self._archive.damaged -= {item.where for item in batch}
                deleted += [item for n, item in enumerate(batch, 1) if n not in changed]
                self.on_progress("deleting", len(batch))
        return deleted

    async def _outwait_archivers(self) -> None:
        """Wait until no archiver has a lease on an erased run. Its write could arrive after the last search."""
        for shard, lease in self._leases.items():
            while lease and (left := lease - await self._now_ms(shard)) > 0:
                self.on_progress("waiting for the archiver", 0)
                await asyncio.sleep(min(left / 1000, 0.5))

    async def _outwait_replica(self) -> None:
        """The next search finds the archived runs that a failover of the storage has brought back meanwhile."""
        if self._store.external and self._erased.run_ids() and (lag := await self._store.external.lag()):
            self.on_progress("waiting for the storage's replica", 0)
            await asyncio.sleep(lag)

    async def _now_ms(self, shard: int) -> float:
        server = self._store.servers.owner(self._keys.prefix(shard))
        seconds, microseconds = await self._store.command("TIME", server=server)
        return (
            1000 * number(seconds)
            + number(microseconds) / 1000
            + await self._store.clock_offset_ms(self._keys.clock(shard))
        )

    async def _delete_remains(self) -> list[str]:
        """Delete traces and large values. Return a warning for each kind that remains."""
        self.on_progress("cleaning up", 0)
        if self._stopped_work:
            await asyncio.sleep(NOTICE_S)
        if self._archive:
            await self._archive.remove_remains()
        await register_stray_values(self._store, self._keys)
        recent = event_texts = uploads = 0
        for shard in self._shards:
            prefix = self._keys.prefix(shard)
            while True:
                before = self._store.failed_at, self._store.servers.owner(prefix)
                traces = TraceCleanup(self._store, self._keys, shard, self._erased, expired_events=self._expired_events)
                await traces.delete()
                kept = await delete_unheld_values(self._store, self._keys, shard, await_uploads=self._stopped_work)
                # This call deletes nothing. It confirms the deletions above, if they went to the same server.
                await self._change.run("erase_records", [prefix], [self._selection.digest, 0])
                if before == (self._store.failed_at, self._store.servers.owner(prefix)):
                    break
            recent, event_texts, uploads = recent + traces.recent, event_texts + traces.event_texts, uploads + kept
        warnings = {
            "chunk streams, update answers or pushed results of expired records were kept, because a caller may still "
            f"read them; erase again in {GRACE_MS // 60_000} minutes": recent,
            "events with error texts were kept, because their records have expired and their owner is unknown; to "
            "delete all such events, pass expired_events=True or --expired-events": event_texts,
            "large values were kept, because they are being uploaded or their writer has crashed; agents delete them "
            "after an hour unless a record holds them": uploads,
        }
        return [f"{count} {text}" for text, count in warnings.items() if count]
