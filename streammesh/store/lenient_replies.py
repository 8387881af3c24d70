"""Parses replies leniently, so that corrupt data neither looks like a bug nor hides the valid data around it.

A key can have the wrong type, and a numeric field can hold anything. Listings treat such values as empty.
When reading a single object, `legible` raises an error that names the bad field.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from streammesh.errors import LargeValueMissing, MeshError, PayloadError, StorageNotConfigured


def number(value: Any, otherwise: float = 0.0) -> float:
    """Parse a finite number, or return ``otherwise``."""
    try:
        found = float(value)
    except (TypeError, ValueError, OverflowError):
        return otherwise
    return found if math.isfinite(found) else otherwise


def whole(value: Any, otherwise: int = 0) -> int:
    """Parse a finite number and truncate it to an integer, or return ``otherwise``."""
    return int(number(value, otherwise))


def list_of(reply: Any) -> list[Any]:
    """Return the reply as a list, which is empty for an error or None."""
    return list(reply) if isinstance(reply, list | tuple | set) else []


def fields_of(reply: Any) -> dict[str, Any]:
    """Convert a flat list of names and values to a dict, which is empty for an error or None."""
    flat = list_of(reply)
    return dict(zip(flat[::2], flat[1::2], strict=False))


def entries_of(reply: Any) -> list[tuple[str, dict[str, Any]]]:
    """Return the (ID, fields) of stream entries, or an empty list for an error or None."""
    return [(str(entry[0]), fields_of(entry[1])) for entry in list_of(reply)]


@contextmanager
def legible(what: str) -> Iterator[None]:
    """Convert errors from a missing or malformed field of ``what`` into a MeshError."""
    try:
        yield
    except (StorageNotConfigured, LargeValueMissing):
        # The key is intact, and these errors have their own advice.
        raise
    except (PayloadError, LookupError, ValueError, TypeError, AttributeError, OverflowError) as error:
        problem = f"it has no {error}" if isinstance(error, KeyError) else f"{type(error).__name__}: {error}"
        raise MeshError(
            f"{what} cannot be read: {problem}; find its Redis key with `streammesh keys`, inspect the key with "
            "redis-cli, then delete the key"
        ) from error
