"""The reference that stands in a record for a value over 1 MiB. `store.storage.large_values` stores the value itself.

A reference is a JSON object that has one key twice:

    {"<KEY>":0,"<KEY>":"<id> <bytes> <SHA-256> <redis or storage>"}

No value encodes to that, and `codec.decode` rejects it in every release. An agent that does not know references
therefore fails with an error that quotes the key. `lua/lib/large_values.lua` has the same format.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, Final, Self

from streammesh.errors import MeshError
from streammesh.serialization import codec

_KEY = "$large value, upgrade streammesh to read it"
#: Every reference starts with this text. It cannot occur inside a JSON string, where quotes are escaped.
MARK = f'{{"{_KEY}":0,"{_KEY}":"'
#: The fields of a journal record that can hold a large value. A record has at most one of them.
VALUE_FIELDS: Final = ("result", "payload", "input")

_REFERENCE = re.compile(re.escape(MARK) + r'([0-9a-f]{23}) ([0-9]{1,12}) ([0-9a-f]{64}) (redis|storage)"\}')


class LargeValue(dict[str, Any]):
    """Describes a stored value that has not been fetched. It is a dict, so that views can show it as JSON."""

    @classmethod
    def of(cls, id: str, size: int, sha256: str, stored_in: str) -> Self:
        return cls(large_value=id, bytes=size, sha256=sha256, stored_in=stored_in)

    @property
    def id(self) -> str:
        return str(self["large_value"])

    @property
    def size(self) -> int:
        """The size of the value's JSON in bytes."""
        return int(self["bytes"])

    @property
    def text(self) -> str:
        """The reference."""
        return f'{MARK}{self.id} {self.size} {self["sha256"]} {self["stored_in"]}"}}'


def reference_in(text: str) -> LargeValue | None:
    """Return the reference in a stored field or a journal record, or None."""
    found = _REFERENCE.search(text) if MARK in text else None
    return LargeValue.of(found[1], int(found[2]), found[3], found[4]) if found else None


def decode_field(text: str, what: str, fetch: str) -> Any:
    """Decode a stored field. For a reference, raise MeshError with the call that can ``fetch`` the value."""
    if large := reference_in(text):
        raise MeshError(
            f"the {what} is stored separately because it is large ({large.size} bytes); read it with {fetch}"
        )
    return codec.decode(text, what=what, limit=codec.MAX_VALUE_BYTES)


def decode_with_reference(text: str) -> Any:
    """Parse a journal record that contains `MARK`. A `LargeValue` takes the place of its reference."""
    if large := reference_in(text):
        token = os.urandom(16).hex()
        record = codec.decode_record(text.replace(large.text, f'"{token}"', 1))
        for name in VALUE_FIELDS:
            if isinstance(record, dict) and record.get(name) == token:
                return record | {name: large}
    # Raises InvalidPayload because of the repeated key.
    return codec.decode_record(text)


def encode_with_reference(record: Mapping[str, Any], what: str = "journal record") -> bytes:
    """Encode a journal record, with a reference in place of a `LargeValue`."""
    for name in VALUE_FIELDS:
        if isinstance(large := record.get(name), LargeValue):
            token = os.urandom(16).hex()
            return codec.encode_record({**record, name: token}, what).replace(
                f'"{token}"'.encode(), large.text.encode()
            )
    return codec.encode_record(record, what)
