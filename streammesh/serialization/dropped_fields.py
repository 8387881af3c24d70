"""Finds the fields of stored JSON that a type ignores, as a Pydantic model does after a field was renamed.

Aliases and validators can move a field anywhere, so the names of a class do not tell. Instead, a field is replaced by a
value that no type expects. If the result stays the same, the type does not read the field.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.serialization.ciphertext import Ciphertext
from streammesh.serialization.pydantic_models import ARRAYS, fields_of, same
from streammesh.serialization.value_errors import ValueMismatch

#: The keys and indexes that lead into a value.
_Place = tuple[Any, ...]
#: Returns the whole stored value, with its argument in place of one part.
_Embed = Callable[[Any], Any]

_PROBE = [{"streammesh probe": [None]}]
_ABSENT = object()
#: The items of a larger list or dict are probed without their neighbors, which keeps the time linear.
_MAX_ITEMS, _MAX_KEYS = 8, 100


def dropped_fields(build: Callable[[Any], Any], stored: Any) -> set[str]:
    """Return the places in ``stored`` that ``build`` ignores, such as '.lines.seats'. They omit list indexes.

    Raises ValueMismatch or PayloadError if the value is invalid.
    """
    built = build(deepcopy(stored))
    try:
        written = codec.decode_own(codec.encode(built, limit=codec.MAX_VALUE_BYTES))
    except PayloadError:
        written = _ABSENT
    return set() if written == stored else set(_Prober(build, built).search(stored, written, lambda part: part, ""))


def ciphertexts_in(built: Any) -> Iterator[tuple[str, Ciphertext]]:
    """Yield each `Encrypted` in a deserialized value, with its place in the form that `dropped_fields` uses."""
    for place, part in _parts(built):
        if isinstance(part, Ciphertext):
            yield "".join(f".{key}" for key in place if isinstance(key, str)), part


class _Prober:
    def __init__(self, build: Callable[[Any], Any], built: Any) -> None:
        self._build = build
        #: A computed field is stored but never read. It is not lost while the model computes the same value.
        self._computed = {field for _, part in _parts(built) for field in _computed_fields(part)}

    def search(self, stored: Any, written: Any, embed: _Embed, name: str) -> Iterator[str]:
        """Yield the dropped places inside ``stored``. Those that ``written``, its new JSON, has kept need no probe."""
        is_dict = isinstance(stored, dict)
        others = _entries(written) if type(written) is type(stored) else {}
        for key, item in _entries(stored).items():
            other = others.get(key, _ABSENT)
            if item == other or (self._computed and (key, codec.encode_unchecked(item)) in self._computed):
                continue
            place, inner = f"{name}.{key}" if is_dict else name, self._narrowed(stored, key, embed)
            if self._is_read(inner(item), inner(_PROBE)):
                yield from self.search(item, other, inner, place)
            else:
                yield place

    def _narrowed(self, stored: Any, key: Any, embed: _Embed) -> _Embed:
        """Return the `_Embed` of ``stored[key]``."""
        is_dict = isinstance(stored, dict)

        def alone(item: Any) -> Any:
            return embed({key: item} if is_dict else [item])

        def in_place(item: Any) -> Any:
            return embed({**stored, key: item} if is_dict else [*stored[:key], item, *stored[key + 1 :]])

        is_large = len(stored) > (_MAX_KEYS if is_dict else _MAX_ITEMS)
        return alone if is_large and self._leaves(alone(stored[key])) is not None else in_place

    def _is_read(self, stored: Any, probed: Any) -> bool:
        # Generated fields differ in each build. In this order, a clock tick also makes the first and the last differ.
        first, changed, last = self._leaves(stored), self._leaves(probed), self._leaves(stored)
        if first is None or changed is None or last is None or first.keys() != changed.keys():
            return True
        return any(same(leaf, last.get(place)) and not same(leaf, changed[place]) for place, leaf in first.items())

    def _leaves(self, stored: Any) -> dict[_Place, Any] | None:
        """Build a value and flatten it. Return None if it is invalid."""
        try:
            built = self._build(deepcopy(stored))
        except (ValueMismatch, PayloadError):
            return None
        return {place: part if _members(part) is None else type(part) for place, part in _parts(built)}


def _entries(value: Any) -> dict[Any, Any]:
    return value if isinstance(value, dict) else dict(enumerate(value)) if isinstance(value, ARRAYS) else {}


def _members(value: Any) -> dict[Any, Any] | None:
    """Return the contents of a model, dataclass, dict or array, or None for any other value."""
    if (fields := fields_of(type(value))) is None:
        return _entries(value) if isinstance(value, (dict, *ARRAYS)) else None
    names = {*fields, *getattr(value, "__dict__", ()), "__pydantic_extra__", "__pydantic_private__"}
    return {name: getattr(value, name, None) for name in names}


def _parts(built: Any) -> Iterator[tuple[_Place, Any]]:
    """Yield every part of a value with its place. A validator may have added references to parents."""
    pending: list[tuple[_Place, Any, tuple[int, ...]]] = [((), built, ())]
    while pending:
        place, part, parents = pending.pop()
        if id(part) not in parents:
            yield place, part
            pending += [((*place, key), item, (*parents, id(part))) for key, item in (_members(part) or {}).items()]


def _computed_fields(model: Any) -> Iterator[tuple[str, bytes]]:
    """Yield the stored name and the JSON of each computed field."""
    if rules := getattr(type(model), "__pydantic_decorators__", None):
        with suppress(Exception):
            write = type(model).__pydantic_serializer__.to_python
            for name in rules.computed_fields:
                for key, value in write(model, mode="json", by_alias=True, include={name}, warnings=False).items():
                    yield key, codec.encode_unchecked(value)
