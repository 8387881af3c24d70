"""Describes how a step has changed an object, and applies such changes. This format is stored in journals.

Each change is ``[operation, object, argument, …]``, with the values of `values.py`:

    set key value, delete key           for a mapping or attributes
    was key number                      the number that the next change replaces, which a retried run checks
    attach key value                    the same as set, but a replay skips it
    append item…, splice start stop item…
    add item…, discard item…            for a set
"""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from streammesh.runs.engine.step_state import objects
from streammesh.runs.engine.step_state.objects import Contents, is_same
from streammesh.runs.engine.step_state.values import Decoder, Encoder

Change = list[Any]
_ABSENT = object()


class LostUpdate(Exception):
    """A change would overwrite a number that the step has not seen. The argument is its key."""


def describe(target: Any, before: Contents, encoder: Encoder) -> Iterator[Change]:
    """Yield the changes that turn the contents ``before`` into those of ``target``."""
    for operation, *arguments in _differences(target, before, objects.contents_of(target), encoder):
        if operation == "attach":
            yield [operation, encoder.value(target), encoder.value(arguments[0]), encoder.lose(arguments[1])]
        else:
            yield [operation, *map(encoder.value, (target, *arguments))]


def _differences(target: Any, before: Contents, now: Any, encoder: Encoder) -> Iterator[tuple[Any, ...]]:
    if isinstance(before, set):
        yield from ((name, *items) for name, items in (("discard", before - now), ("add", now - before)) if items)
    elif isinstance(before, list):
        start = _common_length(before, now)
        end = _common_length(before[start:][::-1], now[start:][::-1])
        # An append merges with items that workflow code has added meanwhile.
        head = ("append",) if start == len(before) else ("splice", start, len(before) - end)
        yield *head, *now[start : len(now) - end]
    else:
        remaining = iter(before)
        # A key that has moved to the end of a dict is deleted and set again.
        kept = {key: before[key] for key in now if key in (remaining if isinstance(target, dict) else before)}
        yield from (("delete", key) for key in before if key not in kept)
        changed = {key: value for key, value in now.items() if not is_same(kept.get(key, _ABSENT), value)}
        # Code that connects on first use connects again after a replay, if its private flags are unchanged too.
        clients = {key for key, value in changed.items() if before.get(key) is None and _is_client(value, encoder)}
        for key, value in changed.items():
            if type(kept.get(key)) in (int, float, Decimal) and kept[key] == kept[key]:
                yield "was", key, kept[key]
            yield "attach" if key in clients or (clients and str(key).startswith("_")) else "set", key, value


def _common_length(one: list[Any], other: list[Any]) -> int:
    same = [*map(is_same, one, other), False]
    return same.index(False)


def _is_client(value: object, encoder: Encoder) -> bool:
    return any(hasattr(type(value), name) for name in ("__exit__", "__aexit__")) and not encoder.accepts(value)


def apply(changes: list[Change], decoder: Decoder, *, live: bool, retried: bool) -> None:
    """Apply a step's changes. Raises LookupError, TypeError, ValueError or AttributeError if they do not fit."""
    # Paths refer to the state before the step, so decode everything first.
    for operation, target, *arguments in [[change[0], *map(decoder.value, change[1:])] for change in changes]:
        match operation:
            case "set" | "attach":
                if live or operation == "set":
                    objects.put(target, *arguments)
            case "was":
                # A retry reorders steps, so a recorded total may lack the share of the step that has run again.
                if retried and objects.follow(target, arguments[:1]) != arguments[1]:
                    raise LostUpdate(arguments[0])
            case "delete":
                objects.remove(target, *arguments)
            case "append":
                target.extend(arguments)
            case "splice":
                # A deque has no slices.
                items = list(target)
                items[arguments[0] : arguments[1]] = arguments[2:]
                target.clear()
                target.extend(items)
            case "add":
                target.update(arguments)
            case "discard":
                target.difference_update(arguments)
            case _:
                raise ValueError(f"unknown operation {operation!r}")
