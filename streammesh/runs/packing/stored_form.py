"""A packed journal: a stub and one zlib block of the records, or only a stub that names an object of the archive.

The stub begins like a start record, so the scripts find the run's life in it. It has one key twice, like the
reference of a large value, so no user's JSON can be taken for it.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from streammesh.errors import InvalidPayload, LargeValueMissing, StorageNotConfigured
from streammesh.runs.archive.file_format import folder_of, life_of, open_run
from streammesh.serialization import codec
from streammesh.store.storage.external_storage import ExternalStorage
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: A longer journal is not packed, because each reader holds all records in memory, and one script unpacks them.
MAX_BYTES, MAX_RECORDS = 8 * 1024 * 1024, 10_000

_KEY = '"$packed, upgrade streammesh"'
_STUB = re.compile(
    rf'\{{"what":"start","life":"\w+",{re.escape(_KEY)}:0,{re.escape(_KEY)}:(\d+)'
    r'(?:,"archive":"([\w-]+\.jsonl)","digest":"(\w+)")?\}'
)


class Unpacked(NamedTuple):
    """The records of a packed journal as JSON, and the stub that stands for them."""

    stub: str
    texts: list[str]


def packed_length(first: str) -> int:
    """Return the number of records if a journal's first item is a stub, and otherwise 0."""
    return int(found[1]) if (found := _STUB.fullmatch(first)) else 0


def archive_key(id: str, stub: str) -> str:
    """Return the key of the archived object that a stub names, or ''."""
    return f"{folder_of(id)}/{found[2]}" if (found := _STUB.fullmatch(stub)) and found[2] else ""


def compressed(texts: Sequence[str]) -> list[bytes]:
    """Return the items of a journal that keeps these records in Redis, or [] if that would save nothing."""
    body = _joined(texts)
    items = [_stub(texts), zlib.compress(body)]
    return items if sum(map(len, items)) < len(body) and body.count(0) == len(texts) - 1 else []


def in_archive(texts: Sequence[str], key: str) -> list[bytes]:
    """Return the items of a journal whose records are in the archived object ``key``."""
    return [_stub(texts, f',"archive":"{key.rpartition("/")[2]}","digest":"{codec.digest(_joined(texts))}"')]


def _stub(texts: Sequence[str], members: str = "") -> bytes:
    return f'{{"what":"start","life":"{life_of(texts[0])}",{_KEY}:0,{_KEY}:{len(texts)}{members}}}'.encode()


def _joined(texts: Sequence[str]) -> bytes:
    # JSON may have line breaks, but no NUL character.
    return "\0".join(texts).encode(errors="surrogateescape")


async def archived_texts(storage: ExternalStorage, id: str, key: str) -> list[str]:
    """Return the records of an archived object, or [] if it is missing. Raises StorageUnavailable or InvalidPayload."""
    async with open_run(storage, id, key=key) as run:
        return [text async for text in run.texts] if run else []


async def read_packed(store: Store, keys: Keys, id: str) -> Unpacked | None:
    """Read a packed journal. Return None for any other. Raises StorageUnavailable or InvalidPayload."""
    while (items := await store.command("LRANGE", keys.journal(id), 0, 1)) and (stub := _STUB.fullmatch(items[0])):
        length, _, digest = stub.groups()
        if not (key := archive_key(id, stub[0])):
            return Unpacked(stub[0], _decompressed(id, items[-1], int(length)))
        if store.external is None:
            raise StorageNotConfigured(
                f"the history of run {id} is in the archive, but this process has no storage configured; set "
                "STREAMMESH_STORAGE_URL for every agent and client of the mesh"
            )
        texts = await archived_texts(store.external, id, key)
        if codec.digest(_joined(texts)) == digest:
            return Unpacked(stub[0], texts)
        # Otherwise the run was erased or replaced during the read.
        if await store.command("LRANGE", keys.journal(id), 0, 1) == items:
            raise LargeValueMissing(
                f"the history of run {id} is only in the archive, but {key} {'has changed' if texts else 'is missing'} "
                f"in the storage {store.external.where}; restore it, and keep archived runs for their whole retention"
            )
    return None


def _decompressed(id: str, block: str, length: int) -> list[str]:
    reader = zlib.decompressobj()
    with suppress(zlib.error):
        body = reader.decompress(block.encode(errors="surrogateescape"), 2 * MAX_BYTES)
        if reader.eof and body.count(0) == length - 1:
            return body.decode(errors="surrogateescape").split("\0")
    raise InvalidPayload(f"the packed journal of run {id} is damaged; restore it from a backup")
