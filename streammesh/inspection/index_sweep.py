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
        urgent, packable = await store.run("index_sweep", [keys.prefix(shard)], [BATCH, int(interval * 1000)])
        if packable and packer:
            await packer.pack(shard, packable)
        if not urgent:
            return
        interval = 0
        await asyncio.sleep(PAUSE_S)
