"""Compares what a mesh has stored, according to Redis, with the objects in a storage."""

from __future__ import annotations

import re

from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.storage.external_storage import ExternalStorage
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

_PAGE = 500
_VALUE = re.compile(r"values/(\w+)\.json\.gz")
#: How many values, workflows and runs of a shard show whether the mesh has used its storage.
_SAMPLE = 20


async def has_objects(storage: ExternalStorage) -> bool:
    """Whether ``storage`` has a large value or an archived run."""
    return any([await anext(storage.list(folder), None) for folder in ("values", "runs")])


async def expects_objects(store: Store, keys: Keys, where: str) -> bool:
    """Whether a mesh without a marker may have stored something, so that the empty storage ``where`` may be wrong."""
    for shard in range(keys.shards):
        values = list_of(await store.look("ZRANGE", keys.values(shard), -_SAMPLE, -1))
        if any(map(_is_held_in_storage, await store.commands(("HGETALL", keys.value(id)) for id in values))):
            return True
        archive = fields_of(await store.look("HGETALL", keys.archive_state(shard)))
        # Since release 0.4, no run is archived before the marker exists.
        if "where" not in archive or "needs_marker" in archive:
            continue
        if archive["where"] != where:
            return True
        for workflow in list_of(await store.look("SMEMBERS", keys.workflows(shard)))[:_SAMPLE]:
            ids = list_of(await store.look("LRANGE", keys.started(workflow, shard), 0, _SAMPLE))
            runs = await store.commands(("HMGET", keys.run(id), "state", "archive") for id in ids)
            if any(state is None or archived == "done" for state, archived in runs):
                return True
    return False


async def missing_values(store: Store, keys: Keys, storage: ExternalStorage) -> list[str]:
    """Return the IDs of the values that a task, run, dead letter or auction holds, but that ``storage`` lacks."""
    held = set()
    for shard in range(keys.shards):
        cursor = None
        while cursor != "0":
            cursor, page = await store.command("ZSCAN", keys.values(shard), cursor or 0, "COUNT", _PAGE)
            records = await store.commands(("HGETALL", keys.value(id)) for id in page[::2])
            held |= {id for id, record in zip(page[::2], records, strict=True) if _is_held_in_storage(record)}
    return sorted(held.difference(await stored_values(storage)))


async def stored_values(storage: ExternalStorage) -> list[str]:
    """Return the IDs of the large values in ``storage``."""
    return [name[1] async for found in storage.list("values") if (name := _VALUE.fullmatch(found.key))]


def _is_held_in_storage(reply: object) -> bool:
    """Whether a value's record places it in the storage and names a holder, as in the field `task <ID>`."""
    record = fields_of(reply)
    return record.get("in") == "storage" and any(" " in name for name in record)
