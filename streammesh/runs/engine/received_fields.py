"""Excuses a model field that a run has received and passed on, and that only one release knows.

The release without the field drops it, so the two releases pass different arguments although the workflow is the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import count
from typing import Any
from zlib import crc32

from streammesh.runs.engine.journal_records import Record
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import without_optional

#: The digest of a field that has its default wherever it occurs.
_DEFAULT = ""


def optional_fields(values: Any, most: int | None = None) -> Record:
    """Digest each model field that has a default, and the rest of ``values``. Give up after ``most`` containers."""
    with suppress(Exception):
        found, changed = dict[str, list[Any]](), set[str]()
        rest = without_optional(values, found, changed, count() if most is None else iter(range(most)))
        digests = {name: _digest(items, values) if name in changed else _DEFAULT for name, items in found.items()}
        return {"optional": {"": _digest(rest, values), **digests}}
    return {}


def _digest(part: Any, whole: Any) -> str:
    return crc32(codec.encode_sorted(part, part_of=whole)).to_bytes(4)[1:].hex()


def one_sided(known: Record, now: Record) -> set[str] | None:
    """Return the fields with a value that only one of two calls has, or None if the calls differ in another way."""
    if "optional" not in known or "optional" not in now:
        return None
    was, given = known["optional"], now["optional"]
    if any(was[name] != given[name] for name in was.keys() & given.keys()):
        return None
    return {name for name in was.keys() ^ given.keys() if (was | given)[name] != _DEFAULT}


class ReceivedFields:
    """The input, results and signals in a journal."""

    def __init__(self, records: Iterable[Record]) -> None:
        self._values = [record.get("input") or record.get("result") or record.get("payload") for record in records]
        self._by_name: dict[str, set[bytes]] = {}

    def explain(self, known: Record, now: Record, arguments: Any) -> bool:
        """Return whether only received fields make the call ``now``, with the JSON ``arguments``, differ."""
        names = one_sided(known, now)
        return bool(names) and all(self._has(name, [known.get("payload"), arguments]) for name in names or ())

    def _has(self, name: str, passed: Any) -> bool:
        """The recorded value of a field is unknown unless the payload is small. Its name must be enough then."""
        if name not in self._by_name:
            self._by_name[name] = {*_values_of(name, self._values)}
        received = self._by_name[name]
        return bool(received) and received.issuperset(_values_of(name, passed))


def _values_of(name: str, value: Any) -> Iterator[bytes]:
    """Yield the JSON of the values of all members called ``name``."""
    if isinstance(value, Mapping):
        if name in value:
            yield codec.encode_sorted(value[name])
        value = [*value.values()]
    for item in value if isinstance(value, list) else ():
        yield from _values_of(name, item)
