"""Moves the large values out of journal records and effects before they are written. The engine sees only values."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.outbox import Effect
from streammesh.runs.token_usage import token_field
from streammesh.serialization import codec
from streammesh.serialization.large_reference import VALUE_FIELDS, LargeValue, encode_with_reference
from streammesh.store.storage.checked_references import WithReference
from streammesh.store.storage.large_values import LargeValues

#: The position of the payload among the arguments of a `task` effect, and of the input in a `child` effect.
_BODY = 3


async def record_text(
    values: LargeValues, record: Record, shard: int, known: dict[str, LargeValue] | None = None
) -> bytes:
    """Encode a record. A large value is stored in ``shard``, unless it is ``known``, and replaced by a reference."""
    for name in VALUE_FIELDS:
        if name in record and len(body := codec.encode(record[name], limit=codec.MAX_VALUE_BYTES)) > codec.MAX_BYTES:
            upload = await values.put(body, shard, known)
            return WithReference.of(
                upload, encode_with_reference({**record, name: upload.large, **token_field(record)})
            )
    return codec.encode_record(record)


async def store_large_values(
    values: LargeValues,
    shard: int,
    known: dict[str, LargeValue],
    result: str | bytes,
    records: Iterable[tuple[Record, bytes]],
    effects: Iterable[Effect],
) -> tuple[str | bytes, list[bytes], list[Effect]]:
    """Return a commit's result, record texts and effects, with references in place of their large values."""
    if isinstance(result, bytes) and len(result) > codec.MAX_BYTES:
        result = WithReference.of(await values.put(result, shard, known))
    texts = [
        await record_text(values, record, shard, known) if len(text) > codec.MAX_BYTES else text
        for record, text in records
    ]
    sent = []
    for effect in effects:
        args = [*effect.args]
        if effect.verb in ("task", "child") and len(args[_BODY]) > codec.MAX_BYTES:
            # The run does not hold this value, so it must not become known.
            args[_BODY] = WithReference.of(await values.put(args[_BODY], shard, dict(known)))
        elif effect.verb == "reuse" and len(args[0]) > codec.MAX_BYTES:
            args[0] = await record_text(values, codec.decode_own(args[0]), shard, known)
        sent.append(replace(effect, args=tuple(args)))
    return result, texts, sent
