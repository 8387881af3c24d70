"""Digests the arguments of a transaction, so that a later attempt can prove that it repeats the committed call."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from streammesh.errors import ConfigError, PayloadError
from streammesh.serialization import codec


def digests_of(name: str, arguments: Mapping[str, Any], ignored: Collection[str], salt: str) -> dict[str, str]:
    """Return a digest by parameter. With the ``salt``, equal arguments of different calls cannot be linked."""
    digests = {}
    for parameter, value in arguments.items():
        if parameter in ignored:
            continue
        try:
            text = value if isinstance(value, bytes) else codec.encode(value, sort=True, limit=codec.MAX_VALUE_BYTES)
        except PayloadError:
            raise ConfigError(
                f"transaction {name} was not run, because a later attempt could not compare its argument "
                f"{parameter!r} of type {type(value).__name__}; pass an ID or other JSON data, or declare that the "
                f"argument does not identify the write: @db.transaction(ignore=[{parameter!r}])"
            ) from None
        digests[parameter] = codec.digest(salt.encode() + text)
    return digests


def check_equal(name: str, stored: Mapping[str, str], now: Mapping[str, str], ignored: Collection[str]) -> None:
    """Raise ConfigError unless a call has the arguments of the committed call. It may be another write otherwise."""
    changed = sorted(key for key in {*stored, *now} if key not in ignored and stored.get(key) != now.get(key))
    if changed:
        raise ConfigError(
            f"transaction {name} wrote nothing, because an earlier attempt has committed it with another "
            f"{' and '.join(map(repr, changed))}. If this is the same write, declare @db.transaction(ignore={changed}) "
            "and retry. Otherwise give each write a separate function, step or task"
        )
