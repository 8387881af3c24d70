"""Lets the console and the CLI show the size of a value over 1 MiB, and fetch the value only on request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from typing import Any

from streammesh.errors import PayloadError
from streammesh.runs.archive.file_format import read_record_at
from streammesh.runs.engine.journal_records import Record, read_record, untyped
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.runs.token_usage import token_field
from streammesh.serialization import codec
from streammesh.serialization.large_reference import VALUE_FIELDS, LargeValue, reference_in
from streammesh.store.lenient_replies import legible
from streammesh.store.storage.large_values import LargeValues

#: After a view has kept this much of an archived journal, it keeps only values of up to `SMALL_BYTES`.
KEPT_BYTES, SMALL_BYTES = 16 * 1024 * 1024, 256


class ArchivedValue(LargeValue):
    """Describes a value that is part of a journal record, as the values of an archived run are."""

    read: Callable[[], Awaitable[Any]]


def sized_field(text: str) -> Any:
    """Decode a stored field. Return a `LargeValue` for a large value, and the text itself if it is not valid JSON."""
    try:
        return reference_in(text) or codec.decode(text, limit=codec.MAX_VALUE_BYTES)
    except PayloadError:
        # For example, a malformed payload that was added with redis-cli.
        return text


async def sized_run(journal: Journal, id: str, key: str = "") -> tuple[RunRecord, list[Record], Any]:
    """Return a run's record, journal and result, with a `LargeValue` in place of a large value.

    ``key`` selects an object of the archive. Raises RunNotFound.
    """
    if not key and (stored := await journal.in_redis(id)):
        with legible(f"run {id}"):
            return stored.head, [*map(read_record, stored.texts)], sized_field(stored.head.fields.get("result", "null"))
    records, kept = list[Record](), 0
    async with journal.archived(id, key=key) as run:
        offset = run.offset()
        async for text in run.texts:
            record, size = read_record(text), run.offset() - offset
            limit = codec.MAX_BYTES if kept < KEPT_BYTES or record.get("what") == "end" else SMALL_BYTES
            for name in (*VALUE_FIELDS, "shown") if size > limit else ():
                if len(body := codec.encode_record(record.get(name))) > limit:
                    digest, size = sha256(body).hexdigest(), size - len(body)
                    large = ArchivedValue(large_value=None, bytes=len(body), sha256=digest, stored_in="archive")
                    large.read = partial(_archived_value, journal, run.head, len(records), offset, name)
                    record |= token_field(record)
                    untyped(record)[name] = large
            records.append(record)
            offset, kept = run.offset(), kept + size
    # The last record repeats the result.
    return run.head, records, records[-1].get("result") if records and run.head.state == "succeeded" else None


async def _archived_value(journal: Journal, head: RunRecord, seq: int, offset: int, name: str) -> Any:
    assert journal.storage is not None
    return untyped(read_record(await read_record_at(journal.storage, head, seq, offset)))[name]


async def fetched(values: LargeValues, value: Any) -> Any:
    """Return the value that a `LargeValue` describes. Any other value is returned unchanged."""
    if isinstance(value, ArchivedValue):
        return await value.read()
    return await values.load(value) if isinstance(value, LargeValue) else value


def size_text(large: LargeValue) -> str:
    """Describe a large value in a few words."""
    if large.size <= codec.MAX_BYTES:
        return f"value of {large.size / 1024:.1f} KiB"
    return f"large value, {large.size / 2**20:.1f} MiB"
