"""Deletes the large values that no record holds, without waiting for an agent's sweep.

A value does not say whose it is, and an interrupted erasure no longer has the records that held it. So every value is
checked, as an agent would do within ten minutes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

from streammesh.erasure.shard_reads import ShardReads, batches
from streammesh.errors import MeshError
from streammesh.store.lenient_replies import fields_of
from streammesh.store.storage.inventory import stored_values
from streammesh.store.storage.large_values import LargeValues
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: How long to wait for a value that an agent is deleting or uploading, in seconds.
PATIENCE_S = 5.0


async def _ids(store: Store, keys: Keys, shard: int) -> AsyncIterator[list[str]]:
    cursor = "0"
    while True:
        cursor, flat = await store.command("ZSCAN", keys.values(shard), cursor, "COUNT", 200)
        yield flat[::2]
        if str(cursor) == "0":
            return


async def has_values_in_storage(store: Store, keys: Keys, shard: int) -> bool:
    reads = ShardReads(store, keys, shard)
    pages = [
        await reads.replies(("HGET", keys.value(id), "in") for id in ids) async for ids in _ids(store, keys, shard)
    ]
    return any("storage" in page for page in pages)


async def register_stray_values(store: Store, keys: Keys) -> None:
    """Make the values that only the storage has deletable. A restore of the storage brings back erased ones."""
    # A writer registers its value before the upload, so a listed value without a registration has no writer.
    for ids in batches(await stored_values(store.external) if store.external else []):
        for id, is_known in zip(ids, await store.commands(("EXISTS", keys.value(id)) for id in ids), strict=True):
            if not is_known:
                await store.run("value_release", [keys.prefix(keys.shard_of(id))], [id, "storage"])


async def delete_unheld_values(store: Store, keys: Keys, shard: int, *, await_uploads: bool) -> int:
    """Delete a shard's unheld values. Return the number of unfinished uploads, which may still get a holder."""
    reads, values = ShardReads(store, keys, shard), LargeValues(store, keys)
    ids, until = [id async for page in _ids(store, keys, shard) for id in page], None
    while True:
        for batch in batches(ids):
            await store.run("erase_traces", [reads.prefix], ["values", *batch])
        await values.sweep(shard)
        records = map(fields_of, await reads.replies(("HGETALL", keys.value(id)) for id in ids))
        # The field of a holder is its kind and ID.
        unheld = {id: one for id, one in zip(ids, records, strict=True) if one and not any(" " in name for name in one)}
        until = until or time.monotonic() + PATIENCE_S
        late = time.monotonic() > until
        # A value that is marked as whole may go before its reference is written, because its writer uploads it again.
        deletable = [id for id, record in unheld.items() if "used" in record or "whole" in record]
        if not deletable and (late or not (unheld and await_uploads)):
            return len(unheld)
        if time.monotonic() > until + PATIENCE_S:
            raise MeshError(
                f"the large value {deletable[0]} is no longer used by any task or run, but could not be deleted; "
                "erase again"
            )
        for id in deletable if late else ():
            await store.run("value_release", [reads.prefix], [id, unheld[id].get("in", "")])
        ids = list(unheld)
        await asyncio.sleep(0.05)
