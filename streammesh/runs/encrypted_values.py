"""The part of the release check that needs encryption keys. No message quotes a plain value."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from streammesh.errors import PayloadError
from streammesh.runs.engine.journal_records import Record
from streammesh.runtime.encryption_keys import MissingKey, ciphers, has_keys
from streammesh.serialization.ciphertext import key_ids_in_json
from streammesh.serialization.dropped_fields import ciphertexts_in, dropped_fields
from streammesh.serialization.value_builders import shape_of

#: Inside an encrypted value, a name that looks different is probably the key of a dict, and so part of the secret.
_FIELD_NAME = re.compile(r"[a-z][A-Za-z_]{0,39}")


def keys_of(journal: Sequence[Record]) -> set[str]:
    """Return the IDs of the keys of all ciphertext in a journal, whether or not the workflow gives it a type."""
    return key_ids_in_json(json.dumps(journal, separators=(",", ":")).encode())


def is_unchecked(journal: Sequence[Record]) -> bool:
    """Return whether a journal has encrypted values, and this process has no key with which to check them."""
    return not has_keys() and bool(keys_of(journal))


def lost_keys(journal: Sequence[Record]) -> Iterator[tuple[str, str]]:
    """Yield a field and a problem for each key that is missing. Raises MissingKey if the keys are unusable."""
    if needed := keys_of(journal):
        yield from map(_lost_key, needed - ciphers().keys())


def losses_inside(source: str, built: Any) -> Iterator[tuple[str, str]]:
    """Yield a field and a problem for each loss inside the encrypted parts of a deserialized value."""
    for place, secret in ciphertexts_in(built):
        yield from _in_secret(source + place, secret)


def _in_secret(field: str, secret: Any) -> Iterator[tuple[str, str]]:
    try:
        revealed = secret.reveal()
    except MissingKey:
        yield _lost_key(secret.encrypted.split(".")[1])
        return
    except PayloadError as error:
        yield field, str(error)
        return
    if shape := shape_of(vars(secret).get("_annotation", Any)):
        # Without an annotation, the value is revealed as JSON.
        for place in dropped_fields(shape.build, type(secret)(secret.encrypted).reveal()):
            name = place.rpartition(".")[2]
            yield (
                f"{field}.{name if _FIELD_NAME.fullmatch(name) else 'encrypted'}",
                "the new types drop this field inside an encrypted value; keep it with an alias",
            )
    for _, inner in ciphertexts_in(revealed):
        yield from _in_secret(field, inner)


def _lost_key(id: str) -> tuple[str, str]:
    return f"encryption_key.{id}", f"the journal has values that need the encryption key {id}; add that key again"
