"""Bounds the input that a library step records for the console, in the record field ``shown``. A replay ignores it."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from streammesh.errors import PayloadTooLarge
from streammesh.serialization import codec

MAX_SHOWN_BYTES = 128 * 1024
#: Strings are cut to the first of these lengths at which the whole value fits.
_STRING_LIMITS = (100_000, 20_000, 2_000, 100)


def shortened(value: Any) -> Any:
    """Return ``value`` as plain JSON of at most `MAX_SHOWN_BYTES`. Raises PayloadError if it has no JSON form."""
    for limit in _STRING_LIMITS:
        with suppress(PayloadTooLarge):
            return codec.decode_own(codec.encode(_cut(value, limit), what="shown input", limit=MAX_SHOWN_BYTES))
    return f"(the input is not recorded, because it is larger than {MAX_SHOWN_BYTES // 1024} KiB)"


def _cut(value: Any, limit: int) -> Any:
    if isinstance(value, str) and len(value) > limit:
        return f"{value[:limit]}… ({len(value) - limit} more characters are not recorded)"
    if isinstance(value, bytes | bytearray):
        return f"({len(value)} bytes are not recorded)"
    if isinstance(value, dict):
        return {name: _cut(item, limit) for name, item in value.items()}
    return [_cut(item, limit) for item in value] if isinstance(value, list | tuple) else value
