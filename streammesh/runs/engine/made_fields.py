"""Finds the model and dataclass fields that their class generates, as with ``field(default_factory=uuid4)``.

A replay would generate other values, so the run journals these fields and rebuilds the value from them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import reduce
from operator import getitem
from typing import Any

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import ARRAYS, fields_of, has_factory, is_default, makes_defaults, same
from streammesh.serialization.value_errors import ValueMismatch

#: The keys and indexes that lead into a JSON value.
Place = tuple[str | int, ...]


def made_fields(build: Callable[[Any], Any], given: Any, built: Any) -> tuple[list[list[Any]], str]:
    """Return [path, JSON] for each generated field of ``built`` that can be journaled.

    Also return the name of an attribute that still differs between builds, such as 'Order._id', or ''.
    """
    again = build(given)
    found = [*_generated_fields(given, built, again, ())]
    # Try all fields first, because `date.today` looks constant until midnight. If they do not survive a round trip, as
    # with a defaultdict, keep only the fields that differ between builds.
    for only_varying in (False, True) if found else ():
        made = _serialized(
            (place, value) for place, value, other in found if not only_varying or differs_at(value, other)
        )
        with suppress(ValueMismatch, PayloadError):
            codec.encode(made)
            rebuilt = build(with_fields(given, made))
            if only_varying:
                return made, differs_at(rebuilt, build(with_fields(given, made)))
            if not differs_at(built, rebuilt):
                return made, ""
    return [], differs_at(built, again)


def not_derived(build: Callable[[Any], Any], given: Any, old: Any, made: list[Any]) -> list[Any]:
    """Return the fields ``made`` for ``old``, without those derived from fields that differ in ``given``."""
    try:
        # Keep this order, so that a clock tick between builds makes the first and the last differ.
        first, before, last = build(given), build(old), build(given)
    except (ValueMismatch, PayloadError):
        return made
    now = {place: (value, again) for place, value, again in _generated_fields(given, first, last, ())}
    then = {place: value for place, value, _ in _generated_fields(old, before, before, ())}

    def holds(place: Place) -> bool:
        if place not in then:
            return True
        return place in now and bool(differs_at(*now[place]) or not differs_at(now[place][0], then[place]))

    return [field for field in made if holds(tuple(field[0]))]


def _serialized(values: Iterable[tuple[Place, Any]]) -> list[list[Any]]:
    """Serialize the values, skipping those that have no JSON form, such as secrets."""
    found = []
    for place, value in values:
        with suppress(PayloadError):
            found.append([[*place], codec.decode_own(codec.encode(value, numpy=False))])
    return found


def _generated_fields(given: Any, built: Any, again: Any, place: Place) -> Iterator[tuple[Place, Any, Any]]:
    """Yield the path of each generated field, and its values in two objects built from ``given``."""
    fields = fields_of(type(built))
    if fields is None:
        for step, items in _matched_items(given, built, again):
            yield from _generated_fields(*items, (*place, step))
        if place and isinstance(built, set | frozenset) and makes_defaults(built):
            # A set's items cannot be matched to the input, so journal the whole set.
            yield place, built, again
        return
    if getattr(type(built), "__pydantic_root_model__", False):
        yield from _generated_fields(given, built.root, getattr(again, "root", None), place)
        return
    for name, field in fields.items() if isinstance(given, dict) else ():
        value, other = getattr(built, name, None), getattr(again, name, None)
        key = next((item for item in _aliases(field) if item in given), name)
        if given.get(key) is None:
            if value is not None and not _is_constant(field, value):
                yield (*place, key), value, other
        elif inner := [*_generated_fields(given[key], value, other, (*place, key))]:
            yield from inner
        elif differs_at(value, other):
            yield (*place, key), value, other


def _matched_items(given: Any, built: Any, again: Any) -> Iterator[tuple[str | int, tuple[Any, Any, Any]]]:
    """Yield each key or index of a JSON object or array, with its item in all three collections."""
    if isinstance(given, dict) and isinstance(built, dict) and isinstance(again, dict):
        for key, item in built.items():
            if (name := codec.key_of(key)) is not None and name in given:
                yield name, (given[name], item, again.get(key))
    elif isinstance(given, list) and isinstance(built, ARRAYS) and isinstance(again, ARRAYS):
        yield from enumerate(zip(given, built, again, strict=False) if len(given) == len(built) else ())


def _aliases(field: Any) -> list[str]:
    alias = getattr(field, "validation_alias", None)
    return [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]


def _is_constant(field: Any, value: Any) -> bool:
    """Return whether the value is the field's constant default, or the field is a class variable."""
    if getattr(getattr(field, "_field_type", None), "name", "_FIELD") != "_FIELD":
        return True
    if has_factory(field):
        # Such as `default_factory=Options`.
        return field.default_factory is type(value) and fields_of(type(value)) is not None and not makes_defaults(value)
    with suppress(Exception):
        return is_default(field, value)
    return False


def with_fields(given: Any, made: Sequence[Sequence[Any]], *, only_missing: bool = False) -> Any:
    """Return a copy of the JSON ``given`` with the ``made`` fields, optionally only the missing ones."""
    whole = deepcopy(given)
    for (*parents, last), value in made:
        # A fork's new input may not have this path.
        with suppress(LookupError, TypeError, AttributeError):
            inner = reduce(getitem, parents, whole)
            if not only_missing or inner.get(last) is None:
                inner[last] = deepcopy(value)
    return whole


def differs_at(built: Any, again: Any) -> str:
    """Return the name of an attribute whose value or type differs between two objects, or ''."""
    for part, other, name, is_leaf in _paired_parts(built, again):
        if is_leaf and (type(part) is not type(other) or not same(part, other)):
            return name
    return ""


def leave_unset(built: Any, rebuilt: Any) -> None:
    """Copy Pydantic's set of explicitly given fields from the models in ``built`` to those in ``rebuilt``."""
    for part, other, _, is_leaf in _paired_parts(built, rebuilt):
        if not is_leaf and hasattr(type(part), "model_fields_set"):
            object.__setattr__(other, "__pydantic_fields_set__", {*part.model_fields_set})


def _paired_parts(built: Any, again: Any) -> Iterator[tuple[Any, Any, str, bool]]:
    """Yield pairs of corresponding parts, with their attribute name and whether they are leaves."""
    pending, seen = [(built, again, type(built).__name__)], set[int]()
    while pending:
        part, other, name = pending.pop()
        kind, is_leaf = type(part), False
        if type(other) is not kind:
            is_leaf = True
        elif (fields := fields_of(kind)) is not None:
            if id(part) not in seen:
                seen.add(id(part))
                names = {*fields, *getattr(part, "__dict__", ()), *getattr(kind, "__private_attributes__", ())}
                pending += [(getattr(part, n, None), getattr(other, n, None), f"{kind.__name__}.{n}") for n in names]
        elif isinstance(part, dict) and part.keys() == other.keys():
            pending += [(item, other[key], name) for key, item in part.items()]
        elif isinstance(part, ARRAYS) and len(part) == len(other):
            pending += [(*items, name) for items in zip(part, other, strict=True)]
        else:
            is_leaf = True
        yield part, other, name, is_leaf
