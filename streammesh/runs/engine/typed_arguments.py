"""Compares the dataclasses and models that a replayed local step takes with those that the journal has recorded.

The fingerprint in `input_digest` covers only their class, so this uses the exact digest from `call_digest`. Released
programs may pass other values in each replay. A difference therefore stops only the release check and tests.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any, NamedTuple

from streammesh.runs.engine.call_digest import MAX_PARTS, Digest, bound_to, main_part, ordered_parts
from streammesh.runs.engine.journal_records import Record
from streammesh.serialization.plain_json import SCALARS
from streammesh.serialization.pydantic_models import holds_classes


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
    in_defaults = type(function) is FunctionType and "<" in function.__qualname__ and _is_typed(function.__defaults__)
    if "args" not in known or not (in_defaults or _is_typed([*args, *kwargs.values(), *bound_to(function, ())])):
        return ""
    now = digest()
    # A dash means that the call cannot be copied. The parts do not cover a lambda's defaults.
    if main_part(now) in ("-", main_part(known)) or (not in_defaults and _has_same_values(known, now)):
        return ""
    return "" if main_part(digest(by_alias=True)) == main_part(known) else main_part(now)


def _is_typed(values: Any) -> bool:
    return bool(values) and not SCALARS.issuperset(map(type, values)) and any(map(holds_classes, values))


def _has_same_values(known: Record, now: Digest) -> bool:
    """Return whether a release has only changed names, or added or removed fields."""
    shorter, longer = sorted((ordered_parts(known), ordered_parts(now)), key=len)
    remaining = iter(longer)
    return bool(shorter) and len(longer) < MAX_PARTS and all(part in remaining for part in shorter)
