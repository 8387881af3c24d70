"""Deletes finished runs and tasks before their retention ends.

`lua/prune_records.lua` checks and deletes each record atomically, so an interrupted prune leaves nothing to repair.
Runs go first, and a run goes before the children and tasks that it needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from streammesh.erasure.redis_search import origin_in
from streammesh.erasure.selection import ancestors
from streammesh.erasure.shard_reads import ShardReads
from streammesh.errors import ConfigError, StorageUnavailable
from streammesh.runs.archive.archiver import Archiver
from streammesh.runs.run_store import Journal
from streammesh.store.long_change import LongChange
from streammesh.store.storage.large_values import LargeValues
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: How many records one script call examines at most.
BATCH = 100
#: After a crash of this process, agents take over its archive writes when this many seconds have passed.
ARCHIVE_LEASE_S = 10.0
FINAL_STATES = ("succeeded", "cancelled", "failed", "expired", "dead")
_FIELDS = ("state", "capability", "finished_at", "version", "waiters")

Kind = Literal["run", "task"]


@dataclass(frozen=True, slots=True)
class PruneFilter:
    """Selects finished records. ``before`` is an ISO 8601 time, and each empty collection selects everything."""

    before: str
    workflows: frozenset[str] = frozenset()
    capabilities: frozenset[str] = frozenset()
    states: frozenset[str] = frozenset()

    def covers(self, kind: Kind) -> bool:
        own, other = (self.workflows, self.capabilities) if kind == "run" else (self.capabilities, self.workflows)
        return bool(own) or not other

    def matches(self, kind: Kind, state: str, name: str, finished_at: str, version: str) -> bool:
        names = self.workflows if kind == "run" else self.capabilities
        return (
            state in (self.states or FINAL_STATES)
            and "" < finished_at <= self.before
            and (not names or name in names or (kind == "run" and f"{name}@{version or 1}" in names))
        )


@dataclass(slots=True)
class Pruned:
    """The records that a prune has deleted, or would delete.

    - ``counts``, ``bytes``: by kind, workflow or capability, and state. The bytes are an estimate.
    - ``kept``: the matches that stay, by reason: needed, failed, letter, unarchived or busy.
    """

    counts: Counter[tuple[Kind, str, str]] = field(default_factory=Counter)
    bytes: Counter[tuple[Kind, str, str]] = field(default_factory=Counter)
    kept: Counter[str] = field(default_factory=Counter)
    storage_error: str = ""


class _Match(NamedTuple):
    id: str
    state: str
    name: str
    finished_at: str
    #: The task whose work this proxy task has done.
    origin: str


class Pruning:
    """One prune, or its dry run."""

    def __init__(self, store: Store, keys: Keys, journal: Journal, filter: PruneFilter, *, dry_run: bool) -> None:
        self._store = store
        self._keys = keys
        self._filter = filter
        self._dry_run = dry_run
        self._change = LongChange(store, confirmed=not dry_run)
        storage = store.external
        self._archiver = storage and Archiver(store, keys, journal, storage, ARCHIVE_LEASE_S)
        self._pruned = Pruned()
        #: In a dry run, the runs and proxy tasks that would be gone, and whose absence lets other records go.
        self._gone: set[tuple[Kind, str]] = set()
        #: Receives the name of the current phase, and the number of records that were just deleted.
        self.on_progress: Callable[[str, int], object] = lambda phase, count: None

    async def run(self) -> Pruned:
        with self._change:
            return await self._run()

    async def _run(self) -> Pruned:
        shards = [ShardReads(self._store, self._keys, shard) for shard in range(self._keys.shards)]
        for reads in shards if self._filter.covers("run") else ():
            await self._runs(reads)
        # Proxies are in shard 0, and must go before their originals.
        for reads in shards if self._filter.covers("task") else ():
            async for matches in self._matches(reads, "task"):
                kept = await self._decide(reads, "task", await self._without_proxy_pairs(reads, matches))
                self._pruned.kept.update(kept.values())
        for reads in () if self._dry_run else shards:
            await self._with_storage(LargeValues(self._store, self._keys).sweep(reads.shard))
        return self._pruned

    async def _runs(self, reads: ShardReads) -> None:
        kept: dict[_Match, str] = {}
        async for matches in self._matches(reads, "run"):
            kept |= await self._decide(reads, "run", matches)
        if self._archiver and not self._dry_run and "unarchived" in kept.values():
            self.on_progress("archiving", 0)
            await self._with_storage(self._archiver.archive(reads.shard))
        # The scan may have met a child before its parent.
        while kept:
            count, kept = len(kept), await self._decide(reads, "run", sorted(kept, key=lambda match: len(match.id)))
            if len(kept) == count:
                break
        self._pruned.kept.update(kept.values())

    async def _with_storage(self, call: Awaitable[None]) -> None:
        """Note a failure of the storage, which must not keep the other records in a full server."""
        try:
            await call
        except (StorageUnavailable, ConfigError) as error:
            self._pruned.storage_error = str(error)

    async def _matches(self, reads: ShardReads, kind: Kind) -> AsyncIterator[list[_Match]]:
        """Scan the records, because only those with headers or of recent releases are indexed."""
        async for names in reads.names(f"{kind}:"):
            matches = []
            replies = await reads.replies(("HMGET", reads.prefix + name, *_FIELDS) for name in names)
            for name, reply in zip(names, replies, strict=True):
                state, capability, finished_at, version, waiters = (text or "" for text in reply or [""] * 5)
                if not self._filter.matches(kind, state, capability, finished_at, version):
                    continue
                if kind == "run" and state == "failed" and not self._filter.states:
                    self._pruned.kept["failed"] += 1
                else:
                    matches.append(_Match(name.partition(":")[2], state, capability, finished_at, origin_in(waiters)))
            yield matches

    async def _without_proxy_pairs(self, reads: ShardReads, matches: list[_Match]) -> list[_Match]:
        """Omit the tasks that depend on a record in another shard. See `agent/tasks/cross_shard_limits.py`."""
        #: A task, the record that it depends on, and the states of that record that let the task go.
        links: list[tuple[_Match, Kind, str, tuple[str, ...]]] = []
        for match in matches:
            if match.origin:
                links.append((match, "task", match.origin, FINAL_STATES))
                # A retry of a run above the step would send it again, and take its result from this proxy.
                links += [(match, "run", id, ("succeeded",)) for id, _ in ancestors(match.origin)]
            elif reads.shard and "~" not in match.id:
                # A new task with this ID would take the old proxy's result.
                links.append((match, "task", self._keys.work_of(match.id), FINAL_STATES[1:]))
        keys = (self._keys.run(id) if kind == "run" else self._keys.task(id) for _, kind, id, _ in links)
        states = await reads.replies(("HGET", key, "state") for key in keys)
        kept = {
            match: "needed" if kind == "run" else "busy"
            for (match, kind, id, harmless), state in zip(links, states, strict=True)
            if state and state not in harmless and (kind, id) not in self._gone
        }
        self._pruned.kept.update(kept.values())
        return [match for match in matches if match not in kept]

    async def _decide(self, reads: ShardReads, kind: Kind, matches: list[_Match]) -> dict[_Match, str]:
        """Delete the matches that nothing needs. Return the reason for each that stays."""
        kept, start = {}, 0
        while batch := matches[start : start + BATCH]:
            args: list[object] = [kind, int(self._dry_run)]
            for match in batch:
                args += [match.id, f"{match.state} {match.name} {match.finished_at}"]
            replies, count = await self._change.run("prune_records", [reads.prefix], args), 0
            for match, (verdict, size, unarchived) in zip(batch, replies, strict=False):
                reason, *owners = verdict.split()
                if reason != "ok" and not self._would_be_gone(owners):
                    kept[match] = reason
                elif unarchived and not (self._dry_run and self._archiver):
                    kept[match] = "unarchived"
                else:
                    self._count(kind, match, size)
                    count += 1
            start += len(replies)
            self.on_progress(f"{kind}s", count)
        return {match: reason for match, reason in kept.items() if reason != "changed"}

    def _would_be_gone(self, runs: Iterable[str]) -> bool:
        needing: set[tuple[Kind, str]] = {("run", id) for id in runs}
        return bool(needing) and needing <= self._gone

    def _count(self, kind: Kind, match: _Match, size: int) -> None:
        self._pruned.counts[kind, match.name, match.state] += 1
        self._pruned.bytes[kind, match.name, match.state] += size
        if self._dry_run and (match.origin or (kind == "run" and match.state != "succeeded")):
            self._gone.add((kind, match.id))
