"""Deletes archived objects that must not stay. A cleanup that fails is recorded in Redis, and retried later.

A cleanup is ``older <key>`` for all but the newest copy of a retried run, or ``erased <key>`` for that object.
"""

from __future__ import annotations

from streammesh.errors import StorageUnavailable
from streammesh.runs.archive.queue import ArchiveQueue
from streammesh.store.storage.external_storage import ExternalStorage


async def clean_up(storage: ExternalStorage, queue: ArchiveQueue, shard: int, cleanup: str) -> bool:
    """Perform a cleanup, and return whether it succeeded."""
    kind, _, key = cleanup.partition(" ")
    try:
        for old in [key] if kind == "erased" else (await _copies(storage, key))[:-1]:
            await storage.delete(old)
    except StorageUnavailable as error:
        await queue.act(shard, "clean_up", cleanup, str(error))
        return False
    return True


async def _copies(storage: ExternalStorage, key: str) -> list[str]:
    """Return the keys of the same run as ``key``, oldest first."""
    keys = [found.key async for found in storage.list(key.rpartition("/")[0])]
    return sorted(other for other in keys if other.rpartition("-")[0] == key.rpartition("-")[0])
