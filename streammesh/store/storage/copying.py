"""Copies a mesh's objects from one storage to another, for a move or a restore."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing

from streammesh.errors import ConfigError
from streammesh.store.storage.external_storage import MARKER, ExternalStorage, StoredObject
from streammesh.store.storage.guarded_storage import GuardedStorage
from streammesh.store.storage.inventory import has_objects
from streammesh.store.storage.ownership import StorageOwnership
from streammesh.store.storage.timeouts import TimedStorage
from streammesh.store.store import Store

#: A database parses each line that it gets, so a larger object is copied alone.
SMALL_OBJECT_BYTES = 1024 * 1024
CONCURRENT_COPIES = 32


class StorageCopy:
    """Call `plan`, and then `carry_out`. Objects never change, so a repeated copy skips those that it has copied.

    While the mesh uses ``source``, and nobody has adopted ``target``, the copy is a mirror. Otherwise a repeated copy
    would keep the runs that were erased meanwhile. In any other case, nothing is deleted.
    """

    def __init__(self, store: Store, source: ExternalStorage, target: GuardedStorage) -> None:
        self._source, self._target = TimedStorage(source, store.patience), target
        self._ownership = StorageOwnership(self._source, store, read_only=True, embedded=False)
        self.missing: list[StoredObject] = []
        self.surplus: set[str] = set()

    async def plan(self) -> None:
        """Compare the storages. Raises ConfigError or StorageUnavailable."""
        source, target = self._source, self._target
        if source.where == target.where:
            raise ConfigError(f"{target.where} is both source and target; set STREAMMESH_STORAGE_URL to the target")
        source.backend.marked = await source.exists(MARKER)
        if not (source.backend.marked or await has_objects(source)):
            raise ConfigError(
                f"{source.where} has no data of the mesh {source.namespace!r}; check the URL and the mount"
            )
        is_adopted = await target.unguarded.exists(MARKER)
        # A Redis that was restored at another address can adopt its storage only after the copy has completed it.
        if is_adopted and not await target.ownership.is_in_use():
            await target.verify()
        mirrors = not is_adopted and await self._ownership.is_in_use()
        for folder in ("values", "runs"):
            present = {found.key async for found in target.unguarded.list(folder)}
            listed = [found async for found in source.list(folder)]
            self.missing += [found for found in listed if found.key not in present]
            self.surplus |= present - {found.key for found in listed} if mirrors else set()

    async def carry_out(self, on_progress: Callable[[str, int], object]) -> None:
        large, waiting = asyncio.Lock(), iter(self.missing)

        async def copy() -> None:
            for found in waiting:
                async with large if found.size > SMALL_OBJECT_BYTES else asyncio.Lock():
                    if (blocks := await self._source.read(found.key)) is not None:
                        async with aclosing(blocks):
                            await self._target.unguarded.put(found.key, blocks, replace=False)
                on_progress("copying", 1)

        for outcome in await asyncio.gather(*(copy() for _ in range(CONCURRENT_COPIES)), return_exceptions=True):
            if outcome is not None:
                raise outcome
        # A source that has vanished must not pass for an empty one.
        await self._ownership.require_marker()
        for key in self.surplus:
            await self._target.unguarded.delete(key)
            on_progress("deleting", 1)
