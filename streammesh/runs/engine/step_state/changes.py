"""Describes how an object has changed, and applies such changes. This format is stored in journals.

Each change is ``[operation, object, argument, …]``, with the values of `values.py`:

    new key value, set key value, delete key    for a mapping or attributes
    was key number                              the number that the next change replaces
    tail start length item…                     the items from ``start`` on, of a sequence that had ``length`` items
    add item…, discard item…                    for a set
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any

from streammesh.runs.engine.step_state import objects
from streammesh.runs.engine.step_state.objects import Contents, is_same
from streammesh.runs.engine.step_state.values import Decoder, Encoder, Lost

Change = list[Any]
_ABSENT = object()


class LostUpdate(Exception):
    """A change that a retry reuses would overwrite another one. The argument says what has changed."""


def describe(target: Any, before: Contents, now: Any, encoder: Encoder) -> Iterator[Change]:
    """Yield the changes that turn the contents ``before`` of ``target`` into ``now``."""
    for operation, *arguments in _differences(target, before, now, encoder):
        yield [operation, *map(encoder.value, (target, *arguments))]


def _differences(target: Any, before: Contents, now: Any, encoder: Encoder) -> Iterator[tuple[Any, ...]]:
    if isinstance(before, set):
        yield from ((name, *items) for name, items in (("discard", before - now), ("add", now - before)) if items)
    elif isinstance(before, list):
        start = [*map(is_same, before, now), False].index(False)
        yield "tail", start, len(before), *now[start:]
    else:
        remaining = iter(before)
        # A key that has moved to the end of a dict is deleted and set again.
        kept = {key: before[key] for key in now if key in (remaining if isinstance(target, dict) else before)}
        yield from (("delete", key) for key in before if key not in kept)
        changed = {key: value for key, value in now.items() if not is_same(kept.get(key, _ABSENT), value)}
        # Code that creates an object on first use does so again after a replay, if its flags are unset too.
        unset = {key for key, value in changed.items() if before.get(key) is None and encoder.loses(value)}
        for key, value in changed.items():
            if key in unset or (unset and value is True):
                continue
            if type(kept.get(key)) in (int, float, Decimal) and kept[key] == kept[key]:
                yield "was", key, kept[key]
            yield "set" if key in before else "new", key, value


def apply(changes: list[Change], decoder: Decoder, *, reused: bool) -> None:
    """Apply a step's changes. Raises LostUpdate, or a built-in error if they do not fit the objects."""
    # Paths refer to the state before the step, so decode everything first.
    for operation, target, *arguments in [[change[0], *map(decoder.value, change[1:])] for change in changes]:
        match operation, arguments:
            case "new", [key, value]:
                present: Any = target if isinstance(target, dict) else objects.contents_of(target)
                if reused and key in present:
                    raise LostUpdate(repr(key))
                # Workflow code may have added the entry while the step was running, and may still hold its value.
                value = present[key] if key in present and _is_alike(present[key], value) else value
                objects.remove(target, key)
                objects.put(target, key, value)
            case "set", [key, value]:
                objects.put(target, key, value)
            case "was", [key, number]:
                if reused and objects.follow(target, [key]) != number:
                    raise LostUpdate(repr(key))
            case "delete", [key]:
                objects.remove(target, key)
            case "tail", [start, length, *items]:
                if reused and len(target) != length:
                    raise LostUpdate("a list")
                _replace_tail(target, start, length, items)
            case "add", _:
                set.update(target, arguments)
            case "discard", _:
                set.difference_update(target, arguments)
            case _:
                raise ValueError(f"unknown operation {operation!r}")


def _replace_tail(target: Any, start: int, length: int, items: list[Any]) -> None:
    present = list(target)
    # Workflow code has appended these while the step was running, so the recorded items include them.
    added = present[length:]
    for index, item in enumerate(items):
        if added and _is_alike(added[0], item):
            items[index] = added.pop(0)
    objects.replace_items(target, [*present[:start], *items, *added])


def _is_alike(present: Any, recorded: Any) -> bool:
    if type(recorded) is Lost:
        return recorded.stands_for(present)
    if type(present) is not type(recorded):
        return False
    with suppress(Exception):
        return bool(present == recorded or objects.contents_of(present) == objects.contents_of(recorded) != {})
    return False
