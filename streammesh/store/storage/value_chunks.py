"""Reads a large value in chunks, for callers that pass it on and need not hold it. See `large_values`."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncGenerator
from contextlib import aclosing
from hashlib import sha256
from itertools import count

from streammesh.errors import InvalidPayload
from streammesh.serialization.large_reference import LargeValue
from streammesh.store.storage.external_storage import ExternalStorage
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The size limit of a decompressed chunk.
CHUNK_BYTES = 256 * 1024
_GZIP = 31


class UnreadableValue(InvalidPayload):
    """A value is missing or corrupt, or it is in an external storage that this process does not have."""

    def __init__(self, large: LargeValue, problem: str) -> None:
        super().__init__(f"the large value {large.id} ({large.size} bytes) {problem}")
        self.id = large.id


async def value_chunks(
    store: Store, keys: Keys, storage: ExternalStorage | None, large: LargeValue
) -> AsyncGenerator[bytes, None]:
    """Yield the JSON of a value. The chunks are valid only if the iteration ends without an error.

    Raises UnreadableValue, or StoreUnavailable if the value's store cannot be reached.
    """
    unpacker, digest, size = zlib.decompressobj(_GZIP), sha256(), 0
    corrupt = "does not match its size and SHA-256"
    async with aclosing(_compressed(store, keys, storage, large)) as pieces:
        async for piece in pieces:
            try:
                # A full chunk can leave output in the decompressor, even if no input remains.
                while chunk := unpacker.decompress(unpacker.unconsumed_tail or piece, CHUNK_BYTES):
                    piece, size = b"", size + len(chunk)
                    if size > large.size:
                        raise UnreadableValue(large, corrupt)
                    digest.update(chunk)
                    yield chunk
                    await asyncio.sleep(0)
            except zlib.error:
                raise UnreadableValue(large, corrupt) from None
            if unpacker.unused_data:
                raise UnreadableValue(large, corrupt)
    if size != large.size or digest.hexdigest() != large["sha256"]:
        raise UnreadableValue(large, corrupt)


async def _compressed(
    store: Store, keys: Keys, storage: ExternalStorage | None, large: LargeValue
) -> AsyncGenerator[bytes, None]:
    if large["stored_in"] == "redis":
        key = keys.value_pieces(large.id)
        for number in count():
            if (piece := await store.command("HGET", key, number)) is None:
                if number == 0:
                    raise UnreadableValue(large, f"is missing from the Redis key {key}")
                return
            yield piece.encode(errors="surrogateescape")
    if storage is None:
        raise UnreadableValue(
            large, "is in external storage, but this process has no storage configured; set STREAMMESH_STORAGE_URL"
        )
    if (blocks := await storage.read(f"values/{large.id}.json.gz")) is None:
        raise UnreadableValue(large, f"is missing from {storage.where}")
    async with aclosing(blocks):
        async for block in blocks:
            yield block
