"""Reads replies for inspection: broken data neither looks like an error of ours nor hides the data beside it.

A key may hold another type: then its reply is an error. A number may be a word. In lists, unreadable
values count as nothing, and `unreadable` names their keys. Where one thing is read, `legible` raises an
error that names the unreadable field.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from streammesh.errors import MeshError, PayloadError

#: The server's text for a key of another type; its other errors mean that something is not there.
_WRONG = "wrong kind of value"


def number(said: Any, otherwise: float = 0.0) -> float:
    """A number in text; ``otherwise`` for anything else, also for an infinity."""
    try:
        found = float(said)
    except (TypeError, ValueError, OverflowError):
        return otherwise
    return found if math.isfinite(found) else otherwise


def whole(said: Any, otherwise: int = 0) -> int:
    """The same as a whole number."""
    return int(number(said, otherwise))


def list_of(reply: Any) -> list[Any]:
    """A reply that is a list; empty for an error, or nothing."""
    return list(reply) if isinstance(reply, list | tuple | set) else []


def fields_of(reply: Any) -> dict[str, Any]:
    """A flat reply of names and values as a mapping; empty for an error, or nothing."""
    flat = list_of(reply)
    return dict(zip(flat[::2], flat[1::2], strict=False))


def entries_of(reply: Any) -> list[tuple[str, dict[str, Any]]]:
    """Entries of a stream, each with its fields; none for an error, or nothing."""
    return [(str(one[0]), fields_of(one[1])) for one in list_of(reply)]


def unreadable(commands: Iterable[Sequence[Any]], replies: Iterable[Any]) -> list[str]:
    """The keys of those ``commands`` that were answered by an error, because the key has another type."""
    found: dict[str, None] = {}
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, Exception) and _WRONG in str(reply):
            found[str(command[2] if command[0] == "XINFO" else command[1])] = None
    return list(found)


@contextmanager
def legible(what: str) -> Iterator[None]:
    """Put around the reading of ``what``:
    a field that is missing or of another type raises a MeshError that says so."""
    try:
        yield
    except (PayloadError, LookupError, ValueError, TypeError, AttributeError, OverflowError) as error:
        lack = f"it has no {error}" if isinstance(error, KeyError) else f"{type(error).__name__}: {error}"
        raise MeshError(
            f"{what} cannot be read: {lack}; look at its key with redis-cli (streammesh keys), and DEL it"
        ) from error
