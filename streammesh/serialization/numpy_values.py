"""Convert NumPy numbers and arrays, without importing NumPy."""

from __future__ import annotations

import dataclasses
import sys
from typing import Any


def is_array(value: Any) -> bool:
    """Return whether ``value`` is a NumPy array with at least one dimension."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray) and value.ndim > 0


def is_convertible(value: Any) -> bool:
    """Return whether ``value`` is a NumPy scalar or array whose ``tolist()`` keeps its meaning, unlike a datetime64."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not isinstance(value, numpy.ndarray | numpy.generic):
        return False
    return bool(value.dtype.kind in "biuU" or (value.dtype.kind == "f" and value.dtype.itemsize <= 8))


def is_finite(value: Any) -> bool:
    """Return whether a convertible value has only finite numbers."""
    return value.dtype.kind != "U" and bool(sys.modules["numpy"].isfinite(value).all())


def without_numpy(value: Any) -> Any:
    """Return ``value`` with NumPy scalars and arrays replaced by Python numbers, strings and lists.

    Containers without such values are returned as they are.
    """
    if "numpy" not in sys.modules:
        return value
    if is_convertible(value):
        return value.tolist()
    if isinstance(value, list | tuple):
        items = [without_numpy(item) for item in value]
        return value if all(new is old for new, old in zip(items, value, strict=True)) else items
    if isinstance(value, dict):
        fields = value
    elif dataclasses.is_dataclass(value) and not hasattr(value, "__pydantic_serializer__"):
        fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    else:
        return value
    converted = {name: without_numpy(item) for name, item in fields.items()}
    return value if all(converted[name] is item for name, item in fields.items()) else converted
