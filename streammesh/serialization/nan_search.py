"""Finds NaN and Infinity in a value that the codec has written, because orjson and Pydantic turn them into null."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from itertools import chain
from math import isfinite, nan
from operator import attrgetter, methodcaller
from typing import Any

from streammesh.serialization.plain_models import is_plain
from streammesh.serialization.pydantic_models import (
    ARRAYS_AND_SETS,
    FINITE,
    dataclass_names,
    fields_of,
    has_non_finite,
    schema_mentions,
)

#: The parts of a core schema that may write a number which is not in a field.
_OWN_OUTPUT = ("'serialization'", "'computed-field'")


def holds_nan(value: Any, plain_models: bool) -> bool:
    """Search ``value`` without converting it again. With ``plain_models``, all its models are known to be plain."""
    pending = [value]
    while pending:
        if (kind := type(item := pending.pop())) is float:
            if not isfinite(item):
                return True
        elif kind not in FINITE:
            try:
                # Unlike `type`, `__class__` sees through a lazy proxy.
                pending += _reader(item.__class__, plain_models)(item)
            except AttributeError:
                # A dataclass field was never set.
                pending += _fields(item)
    return False


@cache
def _reader(kind: Any, plain_models: bool) -> Callable[[Any], Iterable[Any]]:
    """Return a function that lists the parts of an instance."""
    if kind is list:
        return partial(_parts_of_list, plain_models)
    if issubclass(kind, (dict, *ARRAYS_AND_SETS)):
        return methodcaller("values") if issubclass(kind, dict) else iter
    if issubclass(kind, (Enum, float)):
        return lambda item: [item.value if isinstance(item, Enum) else float(item)]
    if hasattr(kind, "__pydantic_serializer__"):
        by_fields = hasattr(kind, "__pydantic_core_schema__") and not schema_mentions(kind, _OWN_OUTPUT)
        return (lambda _: ()) if plain_models else partial(_parts_of_model, () if by_fields else ("python", "json"))
    return attrgetter(*names) if len(names := dataclass_names(kind) or ()) > 1 else _fields


def _parts_of_list(plain_models: bool, items: list[Any]) -> list[Any]:
    """Check the fields of many instances of one class without a Python loop, and omit them if none can be a float."""
    if len(items) > 4 and len(kinds := {*map(type, items)}) == 1 and fields_of(kind := kinds.pop()):
        with suppress(AttributeError):
            parts = [*chain.from_iterable(map(_reader(kind, plain_models), items))]
            return [] if FINITE.issuperset(map(type, parts)) else parts
    return items


def _fields(value: Any) -> list[Any]:
    return [getattr(value, name, None) for name in dataclass_names(value.__class__) or ()]


def _parts_of_model(modes: tuple[str, ...], model: Any) -> Iterable[Any]:
    if is_plain(model):
        return ()
    for mode in modes:
        # Custom serializers and computed fields may write numbers, such as an array converted to a list.
        with suppress(Exception):
            if has_non_finite(model.__pydantic_serializer__.to_python(model, mode=mode, warnings=False)):
                return [nan]
    # Other attributes are not written. A cached property may even lead back to the model.
    parts = _fields(model) or map(getattr(model, "__dict__", {}).get, fields_of(type(model)) or ())
    return [*parts, getattr(model, "__pydantic_extra__", None)]
