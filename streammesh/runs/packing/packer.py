"""Packs the journals that `index_sweep.lua` offers. Every agent takes part.

The rule: a reader gets the same records before and after, or an error that names the storage. Each journal changes in
one script, and a run stays on offer until it is reported as done, so a crash only delays the work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial

from streammesh.errors import InvalidPayload, StorageUnavailable
from streammesh.runs.archive.file_format import key_of_ending, life_of
from streammesh.runs.packing.stored_form import MAX_BYTES, MAX_RECORDS, archived_texts, compressed, in_archive
from streammesh.runs.run_store import Journal, is_placeholder
from streammesh.serialization.large_reference import reference_in
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.lenient_replies import list_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The age of a succeeded run at which it is packed. lua/lib/packing.lua and record_index.lua have the same time.
PACK_AFTER_S = 3600.0
#: How many journals a process holds in memory.
CONCURRENT_JOURNALS = 4
#: Compressing more characters would block the event loop for milliseconds.
MAX_INLINE_CHARS = 64 * 1024


class Packer:
    """Packs the journals of one mesh."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys
        self._journal = Journal(store, keys)
        self._turns = asyncio.Semaphore(CONCURRENT_JOURNALS)

    async def is_on(self) -> bool:
        return bool(await self._store.look("HGET", self._keys.meta, "packing") == "on")

    async def due_among(self, shard: int, ids: Sequence[str]) -> list[str]:
        """Return the runs to pack now. Agents are offered the younger ones in time."""
        return await self._act(shard, "offer", *ids)

    async def pack(self, shard: int, ids: Sequence[str]) -> int:
        """Pack runs that are on offer, if the mesh allows it. Return how many journals have changed."""
        if not await self.is_on():
            await self._act(shard, "done", *ids)
            return 0
        #: The runs that stay on offer, because the storage has failed.
        unverified: set[str] = set()
        packs = (self._pack(shard, id, unverified) for id in ids)
        outcomes = dict(zip(ids, await asyncio.gather(*packs, return_exceptions=True), strict=True))
        errors = {id: error for id, error in outcomes.items() if isinstance(error, BaseException)}
        await self._act(shard, "done", *(outcomes.keys() - errors.keys() - unverified))
        for error in errors.values():
            raise error
        return sum(outcome is True for outcome in outcomes.values())

    async def records(self, id: str) -> list[str]:
        """Return the records of a journal that can be packed, or packed further. Return [] for any other."""
        texts, size = list[str](), 0
        if not 1 < whole(await self._store.look("LLEN", self._keys.journal(id))) <= MAX_RECORDS:
            return []
        async with aclosing(self._journal.pages(id)) as pages:
            async for page in pages:
                texts += page
                size += sum(len(text.encode(errors="surrogateescape")) for text in page)
                # Scripts look for the references of large values in the journal.
                if size > MAX_BYTES or any(reference_in(text) or is_placeholder(text) for text in page):
                    return []
        return texts if texts and life_of(texts[0]) != "0" else []

    async def _pack(self, shard: int, id: str, unverified: set[str]) -> bool:
        async with self._turns:
            # The script compares the time, which is read first. So the records are those of the run that it packs.
            head = await self._store.look("HMGET", self._keys.run(id), "finished_at", "archive", "retries")
            finished, archive, retries = list_of(head) or (None, None, None)
            if not finished or not (texts := await self.records(id)):
                return False
            key = key_of_ending(id, life_of(texts[0]), retries or "")
            if archive == "done" and await self._is_archived(id, key, texts, unverified):
                items = in_archive(texts, key)
            elif sum(map(len, texts)) > MAX_INLINE_CHARS:
                items = await in_own_thread(partial(compressed, texts))
            else:
                items = compressed(texts)
            return bool(items and await self._act(shard, "replace", id, finished, len(texts), *items))

    async def _is_archived(self, id: str, key: str, texts: list[str], unverified: set[str]) -> bool:
        if (storage := self._store.external) is None:
            return False
        # After one failure, the other runs do not each wait for a timeout.
        if not unverified:
            try:
                # A copy of Redis must not depend on the original's storage.
                await storage.verify(owner=True)
                with suppress(InvalidPayload):
                    return await archived_texts(storage, id, key) == texts
                return False
            except StorageUnavailable:
                pass
        unverified.add(id)
        return False

    async def _act(self, shard: int, action: str, *args: object) -> list[str]:
        reply: list[str] = await self._store.run("run_pack", [self._keys.prefix(shard)], [action, *args])
        return reply
