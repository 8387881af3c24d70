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
        digests = {name: _digest(items) if name in changed else _DEFAULT for name, items in found.items()}
        return {"optional": {"": _digest(rest), **digests}}
    return {}


def _digest(part: Any) -> str:
    return crc32(codec.encode_sorted(part, checked=True)).to_bytes(4)[1:].hex()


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
        #: By field, and by the names of the members of the objects that have it: the JSON of its values.
        self._by_name: dict[str, dict[frozenset[str], set[bytes]]] = {}

    def explain(self, known: Record, now: Record, arguments: Any) -> bool:
        """Return whether only received fields make the call ``now``, with the JSON ``arguments``, differ."""
        if not (names := one_sided(known, now)):
            return False
        unshared = known["optional"].keys() ^ now["optional"].keys()
        passed = [*_objects_in([known.get("payload"), arguments])]
        shapes = {frozenset(item) for item in passed}
        for name in names:
            received = set[bytes]()
            for members, values in self._objects_with(name).items():
                # A member of that name in an unrelated object proves nothing.
                if (rest := members - unshared) and any(rest <= shape for shape in shapes):
                    received |= values
            # The recorded value of a field is unknown unless the payload is small.
            if not received or any(codec.encode_sorted(item[name]) not in received for item in passed if name in item):
                return False
        return True

    def _objects_with(self, name: str) -> dict[frozenset[str], set[bytes]]:
        if name not in self._by_name:
            found = self._by_name[name] = {}
            for item in _objects_in(self._values):
                if name in item:
                    found.setdefault(frozenset(item), set()).add(codec.encode_sorted(item[name]))
        return self._by_name[name]


def _objects_in(value: Any) -> Iterator[Mapping[str, Any]]:
    if isinstance(value, Mapping):
        yield value
        value = [*value.values()]
    for item in value if isinstance(value, list) else ():
        yield from _objects_in(item)
