"""Runs the phases of a migration.

Each phase scans the mesh and converts its keys in batches. A batch is one atomic script, and converting a key twice
changes nothing. The current phase is stored in the mesh, so a killed migration resumes by repeating that phase.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import Any

from streammesh.errors import MeshError, MeshMismatch
from streammesh.migration import IN_PROGRESS
from streammesh.migration.layout1 import Layout1, Move, check_old_embedded_server
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.embedded import Embedded
from streammesh.store.store import Store
from streammesh.wire.hash_slots import shard_tags
from streammesh.wire.keys import Keys

#: Records point into the queues of their shard, and the lists are collected from the records. Hence this order.
PHASES = ("queues", "records", "lists")
#: The most keys in one script call.
BATCH = 500


class AgentsAlive(MeshError):
    """Agents of the old release still hold a lease."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The remaining work: the number of ``keys``, and the ``counts`` of tasks, runs and so on among them."""

    shards: int
    keys: int
    counts: dict[str, int]
    resumed: bool


@asynccontextmanager
async def connect(url: str, namespace: str) -> AsyncIterator[Migration]:
    """Connect to the mesh ``namespace`` without opening or creating it."""
    keys = Keys(namespace)
    embedded = Embedded.at(url) if url.startswith("embedded://") else None
    if embedded:
        check_old_embedded_server(embedded)
        await in_own_thread(embedded.start)
    try:
        # No retries: after a restart or failover, a SCAN cursor is void and recent batches may be lost.
        store = Store(embedded.url if embedded else url, name="streammesh:migrate", patience=0, prefix=keys.prefix())
        try:
            await store.check_servers(unsafe=True)
            yield Migration(store, keys)
        finally:
            await store.close()
    finally:
        if embedded:
            await in_own_thread(embedded.release)


class Migration:
    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._link = store.link("call")
        self._keys = keys
        self._old = Layout1(keys)
        #: The stored layout, or None if the mesh does not exist. Set by `plan` and `run`.
        self.layout: str | None = None

    async def plan(self) -> Plan | None:
        """Check that the mesh can be migrated, and count its keys. Writes nothing.

        Returns None if there is nothing to migrate. Raises AgentsAlive or MeshMismatch.
        """
        if not await self._load():
            return None
        phase = await self._advance("check", "")
        keys, counts = 0, Counter[str | None]()
        remaining = PHASES[PHASES.index(phase) :] if phase in PHASES else PHASES
        async for moves in self._scan():
            moves = [move for move in moves if move.phase in remaining]
            keys += len(moves)
            counts.update(move.counts_as for move in moves)
        return Plan(self._keys.shards, keys, {kind: counts[kind] for kind in Layout1.KINDS}, phase != "new")

    async def run(self, progress: Callable[[int], object] = lambda keys: None) -> list[str]:
        """Convert the mesh, and call ``progress`` with the number of keys in each batch. Raises AgentsAlive.

        Returns the old keys that were left in place because their new name was taken.
        """
        left: set[str] = set()
        following = dict(zip(PHASES, (*PHASES[1:], "done"), strict=True))
        phase = await self._advance("new", PHASES[0]) if await self._load() else "done"
        while phase != "done":
            await self._convert(phase, progress, left)
            phase = await self._advance(phase, following[phase])
        return sorted(left)

    async def _load(self) -> bool:
        """Read the layout and the number of shards. Returns whether there is anything to migrate."""
        name = self._keys.namespace
        self.layout, shards = await self._command("HMGET", self._keys.meta, "layout", "shards")
        if self.layout in (None, "2"):
            return False
        if self.layout not in ("1", IN_PROGRESS) or not (shards or "").isdecimal() or not 1 <= int(shards) <= 1024:
            raise MeshMismatch(
                f"cannot migrate mesh {name!r}: {self._keys.meta} has layout {self.layout!r} and shards {shards!r}. "
                "This release converts only layout 1. If a newer release wrote the mesh, upgrade streammesh"
            )
        self._keys = Keys(name, int(shards))
        self._old = Layout1(self._keys)
        await self._check_shards()
        return True

    async def _convert(self, phase: str, progress: Callable[[int], object], left: set[str]) -> None:
        async for found in self._scan():
            moves = [move for move in found if move.phase == phase]
            while moves:
                words = [word for move in moves[:BATCH] for word in move]
                done, *taken = await self._command("EVAL", _script("convert"), 1, self._keys.meta, phase, *words)
                if not done:
                    # Another `streammesh migrate` has finished this phase.
                    return
                left.update(taken)
                progress(done)
                del moves[:done]

    async def _advance(self, current: str, following: str) -> str:
        """Move from the phase ``current`` to ``following``. Returns the phase that the mesh is in afterwards."""
        tags = " ".join(shard_tags(self._keys.namespace, self._keys.shards))
        words = (self._keys.prefix(), current, following, IN_PROGRESS, tags)
        phase, *alive = await self._command("EVAL", _script("advance"), 1, *words)
        if alive:
            names = ", ".join(alive[:10]) + (f" and {len(alive) - 10} more" if len(alive) > 10 else "")
            raise AgentsAlive(
                f"cannot migrate mesh {self._keys.namespace!r} while agents are running: {names}. Stop all agents and "
                "clients, then try again. A killed agent counts as running until its lease expires (10 s by default)"
            )
        return str(phase)

    async def _check_shards(self) -> None:
        name = self._keys.namespace
        for shard, prefix in enumerate(self._old.prefixes[1:], 1):
            try:
                shared = await self._command("EXISTS", f"{prefix}meta", f"{self._keys.prefix(shard)}meta")
            except MeshError as error:
                if "hash to the same slot" not in str(error):
                    raise
                raise MeshMismatch(
                    f"cannot migrate mesh {name!r}: it has several shards, and Redis in cluster mode cannot rename "
                    "keys across hash slots. Copy the data to a standalone Redis and migrate it there"
                ) from error
            if shared:
                raise MeshMismatch(
                    f"cannot migrate mesh {name!r}: its shard {shard} shares the keys {prefix}* with the mesh "
                    f"'{name}.{shard}'. Finish the work of both meshes with the old release, then use a new namespace"
                )

    async def _scan(self) -> AsyncIterator[list[Move]]:
        cursor = "0"
        while True:
            cursor, keys = await self._command("SCAN", cursor, "MATCH", self._old.pattern, "COUNT", BATCH)
            yield [move for key in keys if (move := self._old.move_of(key))]
            if cursor == "0":
                return

    async def _command(self, *words: Any) -> Any:
        return await self._store.command(*words, link=self._link)


@cache
def _script(name: str) -> str:
    return (resources.files("streammesh.migration") / f"{name}.lua").read_text(encoding="utf-8")
