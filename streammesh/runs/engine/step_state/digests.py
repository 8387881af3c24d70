"""Digests the values of a state, so that a replay or retry can prove that it has the same value.

Unlike ``==``, a digest covers types and order. Digests are stored data: the way they are computed must not change.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any

from streammesh.runs.engine.call_digest import description_of
from streammesh.runs.engine.step_state.objects import Contents, is_tuple

#: The digest of a value that cannot be compared, such as a lock. It does not equal itself.
UNKNOWN = ""


class Incomparable(Exception):
    """A part of the value cannot be compared."""


def digest_of(value: Any, read: Callable[[Any], Contents | None]) -> str:
    """Return a digest or `UNKNOWN`. ``read`` returns the contents of plain data, and None for any other object."""
    numbers: dict[int, int] = {}

    def text_of(part: Any) -> str:
        kind = type(part)
        if part is None or kind is str or kind is bool or kind is float:
            return ascii(part)
        if kind is int:
            return hex(part)
        if is_tuple(kind):
            return f"{kind.__name__}({','.join(map(text_of, part))})"
        if (key := id(part)) in numbers:
            return f"#{numbers[key]}"
        if (contents := read(part)) is None:
            if not (description := description_of(part)):
                raise Incomparable
            return f"{kind.__name__}{description!a}"
        numbers[key] = len(numbers)
        if isinstance(contents, dict):
            names = contents if issubclass(kind, dict) else sorted(contents, key=str)
            items = [f"{text_of(name)}:{text_of(contents[name])}" for name in names]
        else:
            items = sorted(map(text_of, contents)) if isinstance(contents, set) else [*map(text_of, contents)]
        return f"{kind.__name__}({','.join(items)})"

    try:
        return sha256(text_of(value).encode()).hexdigest()[:24]
    except (Incomparable, RecursionError):
        return UNKNOWN


def are_equal(digest: str, other: str) -> bool:
    """Return whether two digests prove that their values are equal."""
    return digest == other != UNKNOWN
