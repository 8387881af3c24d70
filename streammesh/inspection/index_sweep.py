"""Keeps the run and task indexes in step with their records. Every agent takes part."""

from __future__ import annotations

import asyncio

from streammesh.runs.packing.packer import Packer
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The approximate number of records that each job of one script call handles.
BATCH = 500
#: Seconds between two sweeps of a shard, by any agent.
INTERVAL_S = 1.0
#: Seconds between the calls of a long sweep, which leave Redis time for other work.
PAUSE_S = 0.02


async def sweep_indexes(
    store: Store, keys: Keys, shard: int, interval: float = INTERVAL_S, packer: Packer | None = None
) -> None:
    """Remove the entries of expired records, index the records that earlier releases wrote, and pack journals."""
    while True:
        urgent, packable, joined = await store.run("index_sweep", [keys.prefix(shard)], [BATCH, int(interval * 1000)])
        if joined:
            await _forget_unused(store, keys, shard, joined)
        if packable and packer:
            await packer.pack(shard, packable)
        if not urgent:
            return
        interval = 0
        await asyncio.sleep(PAUSE_S)


async def _forget_unused(store: Store, keys: Keys, shard: int, joined: list[str]) -> None:
    """Forget that header values have labelled shared work, if no record in any shard has them any more."""
    indexes = [keys.index(kind, "headers", other) for other in range(keys.shards) for kind in ("run", "task")]
    firsts = await store.commands(
        ("ZRANGE", index, f"[{member[:16]}", f"({member[:16]}!", "BYLEX", "LIMIT", 0, 1)
        for member in joined
        for index in indexes
    )
    used = {joined[n // len(indexes)] for n, first in enumerate(firsts) if first}
    if unused := set(joined) - used:
        await store.command("ZREM", keys.index("joined", "headers", shard), *unused)
