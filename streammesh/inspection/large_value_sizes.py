"""Lets the console and the CLI show the size of a value over 1 MiB, and fetch the value only on request."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from streammesh.errors import PayloadError
from streammesh.runs.engine.journal_records import read_record
from streammesh.serialization import codec
from streammesh.serialization.large_reference import VALUE_FIELDS, LargeValue, reference_in
from streammesh.store.large_values import LargeValues


class ArchivedValue(LargeValue):
    """Describes a large value that is part of an archived run, and so has been read already."""

    body: bytes


def _archived(body: bytes) -> ArchivedValue:
    large = ArchivedValue(large_value=None, bytes=len(body), sha256=sha256(body).hexdigest(), stored_in="archive")
    large.body = body
    return large


def sized_field(text: str) -> Any:
    """Decode a stored field. Return a `LargeValue` for a large value, and the text itself if it is not valid JSON."""
    try:
        return reference_in(text) or codec.decode(text, limit=codec.MAX_VALUE_BYTES)
    except PayloadError:
        # For example, a malformed payload that was added with redis-cli.
        return text


def sized_result(text: str) -> Any:
    """Like `sized_field`, for the result of a run that may be archived."""
    body = text.encode(errors="surrogateescape")
    return _archived(body) if len(body) > codec.MAX_BYTES else sized_field(text)


def sized_record(text: str) -> dict[str, Any]:
    """Parse a journal record, with a `LargeValue` in place of a large value."""
    record = read_record(text)
    # A character has at most four bytes.
    for name in VALUE_FIELDS if len(text) > codec.MAX_BYTES // 4 else ():
        if len(body := codec.encode_record(record.get(name))) > codec.MAX_BYTES:
            record[name] = _archived(body)
    return record


async def fetched(values: LargeValues, value: Any) -> Any:
    """Return the value that a `LargeValue` describes. Any other value is returned unchanged."""
    if isinstance(value, ArchivedValue):
        return codec.decode_record(value.body)
    return await values.load(value) if isinstance(value, LargeValue) else value


def size_text(large: LargeValue) -> str:
    """Describe a large value in a few words."""
    return f"large value, {large.size / 2**20:.1f} MiB"
