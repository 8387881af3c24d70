"""Walks all journals of a mesh, for operators' commands. No index lists the copies that wait for the archive."""

from __future__ import annotations

from collections.abc import AsyncIterator

from streammesh.runs.packing.stored_form import archive_key, packed_length
from streammesh.store.lenient_replies import list_of
from streammesh.store.storage.external_storage import ExternalStorage
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


async def journals(store: Store, keys: Keys) -> AsyncIterator[tuple[int, list[str]]]:
    """Yield a shard and some IDs of its journals."""
    for shard in range(keys.shards):
        prefix, cursor = f"{keys.prefix(shard)}journal:", None
        while cursor != "0":
            cursor, found = await store.command("SCAN", cursor or 0, "MATCH", f"{prefix}*", "COUNT", 1000)
            if found:
                yield shard, [key.removeprefix(prefix) for key in found]


async def stubs(store: Store, keys: Keys) -> AsyncIterator[dict[str, str]]:
    """Yield the stubs of some packed journals, by ID."""
    async for _, ids in journals(store, keys):
        firsts = map(list_of, await store.commands(("LRANGE", keys.journal(id), 0, 0) for id in ids))
        yield {id: first[0] for id, first in zip(ids, firsts, strict=True) if first and packed_length(first[0])}


async def only_in_archive(store: Store, keys: Keys) -> AsyncIterator[str]:
    """Yield the key of each archived object that has the only copy of a history."""
    async for page in stubs(store, keys):
        for key in filter(None, map(archive_key, page, page.values())):
            yield key


async def missing_histories(store: Store, keys: Keys, storage: ExternalStorage) -> list[str]:
    """Return the objects of `only_in_archive` that ``storage`` lacks."""
    if needed := {key async for key in only_in_archive(store, keys)}:
        async for found in storage.list("runs"):
            needed.discard(found.key)
    return sorted(needed)
