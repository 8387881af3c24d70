"""Compares the dataclasses and models that a replayed local step takes with those that the journal has recorded.

The fingerprint in `input_digest` covers only their class, so this uses the exact digest from `call_digest`. Released
programs may pass other values in each replay. A difference therefore stops only the release check and tests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import chain, combinations, islice
from types import FunctionType
from typing import Any, NamedTuple

from streammesh.runs.engine.call_digest import MAX_PARTS, Digest, FormerFields, bound_to, main_part, ordered_parts
from streammesh.runs.engine.input_digest import SKETCH_DEPTH, SKETCH_ITEMS
from streammesh.runs.engine.journal_records import Record
from streammesh.serialization.plain_json import SCALARS
from streammesh.serialization.pydantic_models import fields_of

#: How many combinations of new aliases and defaults are tried.
_MAX_READINGS = 64


class ChangedStep(NamedTuple):
    """A recorded step to which the code passes values with the main digest ``now``, at the line ``where``."""

    path: str
    name: str
    now: str
    where: str

    def __str__(self) -> str:
        return (
            f"at path {self.path!r} the journal has step {self.name!r} with other field values than the code passes, "
            "so its recorded result may belong to another call; guard a code change with run.patched(…), and take "
            f"times and IDs from run.now() and run.uuid(){self.where}"
        )


def changed_digest(
    known: Record,
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    digest: Callable[..., Digest],
) -> str:
    """Return the main digest of a call with typed arguments if it differs from the record ``known``, otherwise ''."""
    in_defaults = (
        type(function) is FunctionType and "<" in function.__qualname__ and _is_typed(function.__defaults__ or ())
    )
    if "args" not in known or not (in_defaults or _is_typed([*args, *kwargs.values(), *bound_to(function, ())])):
        return ""
    now = digest()
    # A dash means that the call cannot be copied.
    if main_part(now) in ("-", main_part(known)):
        return ""
    # The parts cover neither a lambda's defaults nor the names of keyword arguments.
    if not in_defaults and len(kwargs) < 2 and _has_same_values(known, now):
        return ""
    return "" if _has_former_fields(known, digest) else main_part(now)


def _is_typed(values: Iterable[Any], depth: int = SKETCH_DEPTH) -> bool:
    """Return whether there is a dataclass or model among the values that a fingerprint samples."""
    for value in islice(values, SKETCH_ITEMS):
        if (kind := type(value)) in SCALARS:
            continue
        if not issubclass(kind, (dict, list, tuple, set, frozenset)):
            if fields_of(kind) is not None:
                return True
        elif depth and _is_typed(value.values() if issubclass(kind, dict) else value, depth - 1):
            return True
    return False


def _has_former_fields(known: Record, digest: Callable[..., Digest]) -> bool:
    """Return whether a release has only given some fields an alias, or made their recorded value the default."""
    digest(former=FormerFields((), found := set[tuple[str, str]]()))
    choices = chain.from_iterable(combinations(sorted(found), count + 1) for count in range(len(found)))
    readings = (digest(former=FormerFields(chosen, set())) for chosen in islice(choices, _MAX_READINGS))
    return main_part(known) in map(main_part, readings)


def _has_same_values(known: Record, now: Digest) -> bool:
    """Return whether a release has only changed names, or added or removed fields."""
    shorter, longer = sorted((ordered_parts(known), ordered_parts(now)), key=len)
    remaining = iter(longer)
    return bool(shorter) and len(longer) < MAX_PARTS and all(part in remaining for part in shorter)
