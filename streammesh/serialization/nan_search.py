"""Finds NaN and Infinity in a value that the codec has written, because orjson and Pydantic turn them into null.

The search converts nothing. It handles all the objects of one class and depth together, which avoids a call for each.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from itertools import chain
from math import isfinite
from operator import attrgetter, methodcaller
from typing import Any

from streammesh.serialization.pydantic_models import (
    ARRAYS_AND_SETS,
    FINITE,
    dataclass_names,
    has_non_finite,
    schema_mentions,
)

#: The parts of a core schema that may write a number which is not in a field.
_OWN_OUTPUT = ("'serialization'", "'computed-field'")
#: Unlike `type`, this sees through a lazy proxy.
_class_of = attrgetter("__class__")


def holds_nan(value: Any, finite: Iterable[Any]) -> bool:
    """Return whether ``value`` holds NaN or Infinity. The models in ``finite`` are known not to."""
    level, seen = [value], {id(model): model for model in finite}
    while level:
        kinds, below = set(map(_class_of, level)), list[Any]()
        for kind in kinds - FINITE:
            items = level if len(kinds) == 1 else [item for item in level if item.__class__ is kind]
            if hasattr(kind, "__pydantic_serializer__"):
                # An attribute that is not written, such as a cached property, may lead back to its model.
                items = [seen.setdefault(id(item), item) for item in items if id(item) not in seen]
                by_fields = hasattr(kind, "__pydantic_core_schema__") and not schema_mentions(kind, _OWN_OUTPUT)
                if not by_fields and any(map(_dumps_nan, items)):
                    return True
            if not issubclass(kind, float):
                below += _contents(kind, items)
            elif not all(map(isfinite, items)):
                return True
        level = below
    return False


def _contents(kind: Any, items: list[Any]) -> Iterable[Any]:
    if issubclass(kind, (dict, *ARRAYS_AND_SETS)):
        return chain.from_iterable(map(methodcaller("values"), items) if issubclass(kind, dict) else items)
    names = ("value",) if issubclass(kind, Enum) else dataclass_names(kind) or ()
    names = ("__dict__", "__pydantic_extra__") if hasattr(kind, "__pydantic_extra__") else names
    return [getattr(item, name, None) for name in names for item in items]


def _dumps_nan(model: Any) -> bool:
    """Check the output of a model's custom serializers and computed fields, such as an array converted to a list."""
    for mode in ("python", "json"):
        with suppress(Exception):
            if has_non_finite(model.__pydantic_serializer__.to_python(model, mode=mode, warnings=False)):
                return True
    return False
