"""Stores and reads the limits of workflows.

A run is admitted by a script in its own shard, so each shard has a copy of the limits in the first shard.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence

from streammesh.store.lenient_replies import fields_of, list_of, whole
from streammesh.store.long_change import LongChange
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The score ranges of the runs that hold a slot and of the waiting runs. See `lua/lib/run_lines.lua`.
HOLDING, WAITING = ("-inf", "(0"), ("0", "+inf")


class RunLimits:
    """The limits that the workflows of one mesh use."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def apply(
        self, names: Sequence[str], workflows: Mapping[str, str] | None = None, change: LongChange | None = None
    ) -> None:
        """Apply the stored limits ``names`` to the runs of all shards, and store each workflow's `run_gates`.

        Only an operator's ``change`` is confirmed, because an agent must be able to start while a replica is down.
        """
        change = change or LongChange(self._store, confirmed=False)
        gates = [arg for pair in (workflows or {}).items() for arg in pair]
        applied = None
        # Repeat if a limit has changed meanwhile, because this call may have overwritten a newer copy.
        while (limits := await self._read(names)) != applied:
            await asyncio.gather(*(self._put(shard, limits, gates, change) for shard in range(self._keys.shards)))
            applied = limits

    async def _read(self, names: Sequence[str]) -> list[str]:
        replies = await self._store.commands([("HMGET", self._keys.limit(n), "concurrency", "each") for n in names])
        found = zip(names, map(list_of, replies), strict=True)
        return [arg for name, values in found if values and None not in values for arg in (name, *values)]

    async def _put(self, shard: int, limits: Sequence[str], gates: Sequence[str], change: LongChange) -> None:
        args = ["copy" if shard else "", len(limits) // 3, *limits, *gates]
        while await change.run("run_limit_put", [self._keys.prefix(shard)], args) == "more":
            args = ["", 0]

    async def gates(self, shard: int = 0) -> dict[str, str]:
        """Return the `run_gates` of each workflow version that has limits."""
        return fields_of(await self._store.look("HGETALL", self._keys.limited_workflows(shard)))

    async def users(self) -> dict[str, tuple[str, ...]]:
        """Map each limit to the workflow versions that use it."""
        found: dict[str, tuple[str, ...]] = {}
        for workflow, names in sorted((await self.gates()).items()):
            for name in names.split():
                found[name] = (*found.get(name, ()), workflow)
        return found

    async def usage(self, name: str) -> tuple[int, int]:
        """Return how many runs hold a slot of the limit, and how many wait for one."""
        return await self.count(self._keys.limited_runs(name, shard) for shard in range(self._keys.shards))

    async def count(self, lines: Iterable[str]) -> tuple[int, int]:
        """Return the total numbers of holders and of waiting runs in the sorted sets ``lines``."""
        counts = await self._store.commands([("ZCOUNT", line, *part) for line in lines for part in (HOLDING, WAITING)])
        return sum(map(whole, counts[::2])), sum(map(whole, counts[1::2]))
