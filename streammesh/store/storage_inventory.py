"""Compares the large values that a mesh holds with the objects in a storage."""

from __future__ import annotations

from streammesh.store.external_storage import ExternalStorage
from streammesh.store.lenient_replies import fields_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

_PAGE = 500


async def missing_values(store: Store, keys: Keys, storage: ExternalStorage) -> list[str]:
    """Return the IDs of the values that a task, run, dead letter or auction holds, but that ``storage`` lacks."""
    held = set()
    for shard in range(keys.shards):
        cursor = None
        while cursor != "0":
            cursor, page = await store.command("ZSCAN", keys.values(shard), cursor or 0, "COUNT", _PAGE)
            records = await store.commands(("HGETALL", keys.value(id)) for id in page[::2])
            held |= {id for id, record in zip(page[::2], records, strict=True) if is_held_in_storage(record)}
    async for found in storage.list("values"):
        held.discard(found.key.removeprefix("values/").partition(".")[0])
    return sorted(held)


def is_held_in_storage(reply: object) -> bool:
    """Whether a value's record places it in the storage and names a holder, as in the field `task <ID>`."""
    record = fields_of(reply)
    return record.get("in") == "storage" and any(" " in name for name in record)
