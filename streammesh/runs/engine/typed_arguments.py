"""Compares the objects that a replayed local step takes with those that the journal has recorded.

The fingerprint in `input_digest` covers only their class, so this uses the exact digest from `call_digest`.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from enum import Enum
from functools import lru_cache
from itertools import chain, combinations, islice
from types import FunctionType
from typing import Any

from streammesh.runs.engine.call_digest import MAX_PARTS, Digest, FormerFields, bound_to, main_part, ordered_parts
from streammesh.runs.engine.input_digest import SKETCH_DEPTH, SKETCH_ITEMS
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.received_fields import one_sided, optional_fields
from streammesh.runs.step_arguments.named_objects import is_others
from streammesh.runtime.argument_copies import CopiedCall
from streammesh.serialization.plain_json import SCALARS
from streammesh.serialization.pydantic_models import fields_of, holds_classes

#: How many combinations of new aliases and defaults are tried.
_MAX_READINGS = 64
#: Larger arguments get no digests of their fields, which would cost more than the step.
_MAX_CONTAINERS = 100


def models_of(args: tuple[Any, ...], kwargs: Mapping[str, Any], shared: Container[int]) -> list[Any]:
    """Return the arguments that hold the run's own dataclasses or models."""
    values = (*args, *map(kwargs.get, sorted(kwargs))) if kwargs else args
    return [
        value for value in values if type(value) not in SCALARS and id(value) not in shared and holds_classes(value)
    ]


def fields_in(models: list[Any]) -> Record:
    """Return the record fields for the result of `models_of`."""
    return optional_fields(models, _MAX_CONTAINERS) if models else {}


def has_other_models(known: Record, now: Record, call: CopiedCall) -> bool:
    """Return whether the values of the run's own dataclasses or models may be what has changed.

    Otherwise it is a client, its settings or a name. ``now`` has the call's digest, and its result of `fields_in`.
    """
    function, args, kwargs, shared = call

    def has_models(*values: Any) -> bool:
        return _holds([value for value in values if id(value) not in shared], fields_of)

    # The parts cover neither a lambda's defaults nor the names of keyword arguments.
    if has_models(*_defaults(function)):
        return True
    if len(kwargs) < 2 and _has_same_values(known, now):
        return False
    return has_models(*bound_to(function, shared)) or (
        has_models(*args, *kwargs.values()) and one_sided(known, now) != set()
    )


def changed_digest(
    known: Record,
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    digest: Callable[..., Digest],
) -> Digest | None:
    """Return the digest of a call with objects if it differs from the record ``known``."""
    if not _holds([*_defaults(function), *args, *kwargs.values(), *bound_to(function, ())], _is_compared):
        return None
    # A dash means that the call cannot be copied.
    is_same = main_part(now := digest()) in ("-", main_part(known)) or _has_former_fields(known, digest)
    return None if is_same else now


def _defaults(function: Callable[..., Any]) -> tuple[Any, ...]:
    return (function.__defaults__ or ()) if type(function) is FunctionType and "<" in function.__qualname__ else ()


@lru_cache(1000)
def _is_compared(kind: type) -> bool:
    """A fingerprint covers an enum, and the text of an error changes between releases."""
    return fields_of(kind) is not None or (is_others(kind.__module__) and not issubclass(kind, (Enum, BaseException)))


def _holds(values: Iterable[Any], is_wanted: Callable[[type], object], depth: int = SKETCH_DEPTH) -> bool:
    """Return whether an object of a wanted class is among the values that a fingerprint samples."""
    for value in islice(values, SKETCH_ITEMS):
        if (kind := type(value)) in SCALARS:
            continue
        if not issubclass(kind, (dict, list, tuple, set, frozenset)):
            if is_wanted(kind) not in (None, False):
                return True
        elif depth and _holds(value.values() if issubclass(kind, dict) else value, is_wanted, depth - 1):
            return True
    return False


def _has_former_fields(known: Record, digest: Callable[..., Digest]) -> bool:
    """Return whether a release has only given some fields an alias, or made their recorded value the default."""
    digest(former=FormerFields((), found := set[tuple[str, str]]()))
    choices = chain.from_iterable(combinations(sorted(found), count + 1) for count in range(len(found)))
    readings = (digest(former=FormerFields(chosen, set())) for chosen in islice(choices, _MAX_READINGS))
    return main_part(known) in map(main_part, readings)


def _has_same_values(known: Record, now: Digest) -> bool:
    """Return whether a release has only changed names, or added or removed fields that have no digests."""
    shorter, longer = sorted((ordered_parts(known), ordered_parts(now)), key=len)
    if "optional" in known and len(shorter) < len(longer):
        return False
    remaining = iter(longer)
    return bool(shorter) and len(longer) < MAX_PARTS and all(part in remaining for part in shorter)
