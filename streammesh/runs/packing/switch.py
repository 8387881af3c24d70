"""Turns packing on or off for a mesh, and converts the journals that it already has. Both are safe to repeat.

The setting is in the mesh's metadata, which the scripts of other shards cannot read. So each shard also gets the field
`no_packing`, which stops an agent that has read the setting just before it changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from streammesh.errors import ConfigError, InvalidPayload, StorageNotConfigured
from streammesh.runs.packing.packer import CONCURRENT_JOURNALS, Packer
from streammesh.runs.packing.scan import journals, stubs
from streammesh.runs.packing.stored_form import read_packed
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def turn_on(store: Store, keys: Keys, progress: Callable[[int], object] = int) -> int:
    """Return the number of journals that were packed. Raises ConfigError if the storage URL is missing."""
    packer, count = Packer(store, keys), 0
    if store.external is None and await store.look("HGET", keys.archive_state(), "where"):
        raise ConfigError("nothing was changed, because this mesh has an archive; set STREAMMESH_STORAGE_URL")
    for shard in range(keys.shards):
        await store.command("HDEL", keys.index_progress(shard), "no_packing")
    await store.command("HSET", keys.meta, "packing", "on")
    async for shard, ids in journals(store, keys):
        if due := await packer.due_among(shard, ids):
            count += (packed := await packer.pack(shard, due))
            progress(packed)
    return count


async def turn_off(store: Store, keys: Keys, progress: Callable[[int], object] = int) -> tuple[int, dict[str, str]]:
    """Return the number of journals that were unpacked, and the error of each run whose records are lost.

    Raises StorageNotConfigured, StorageUnavailable or ServerFull.
    """
    await store.command("HSET", keys.meta, "packing", "off")
    for shard in range(keys.shards):
        await store.command("HSET", keys.index_progress(shard), "no_packing", "1")
    count, before, lost = 0, -1, dict[str, str]()
    # A scan skips keys if Redis restarts or fails over, so repeat it until it finds nothing.
    while count != before:
        before, lost = count, {}
        async for page in stubs(store, keys):
            packed = [*page]
            for at in range(0, len(packed), CONCURRENT_JOURNALS):
                some = packed[at : at + CONCURRENT_JOURNALS]
                count += (unpacked := sum(await asyncio.gather(*(_unpack(store, keys, id, lost) for id in some))))
                progress(unpacked)
    return count, lost


async def _unpack(store: Store, keys: Keys, id: str, lost: dict[str, str]) -> int:
    try:
        found = await read_packed(store, keys, id)
    except StorageNotConfigured:
        raise
    except InvalidPayload as error:
        lost[id] = str(error)
        return 0
    if found is None:
        return 0
    records = (text.encode(errors="surrogateescape") for text in found.texts)
    return int(await store.run("run_unpack", [keys.prefix(keys.shard_of(id))], [id, found.stub, *records]))
