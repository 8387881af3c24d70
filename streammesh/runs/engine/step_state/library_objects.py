"""Notices changes inside the library objects of a state, which a replay cannot restore.

Clients, pools and locks change all the time, and a replay does not need those changes, so they are not watched.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Container
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from io import BytesIO, StringIO
from itertools import chain, islice
from random import Random
from types import ModuleType
from typing import Any
from weakref import ReferenceType
from zlib import crc32

from streammesh.runs.engine.step_state.objects import contents_of, is_unchanged

#: Only the start of a larger object is compared, and only the size of a larger buffer.
MAX_VALUES, MAX_BUFFER_BYTES = 1_000, 16 * 1024 * 1024
_RESOURCE_METHODS = ("__exit__", "__aexit__", "close", "aclose", "connect", "disconnect", "dispose", "acquire")
_COLLECTIONS = (list, tuple, deque, set, dict)

#: By ID: objects, each with the values in it.
Observation = dict[int, tuple[Any, list[Any]]]


@lru_cache(1024)
def _is_resource(kind: type) -> bool:
    """Return whether a class is a client, pool, lock or file. A weak reference marks a library's bookkeeping."""
    return not issubclass(kind, StringIO | BytesIO) and (
        issubclass(kind, ReferenceType) or any(hasattr(kind, name) for name in _RESOURCE_METHODS)
    )


@lru_cache(1024)
def is_watched(kind: type) -> bool:
    """Return whether the instances of a class may be mutable data."""
    methods = {name for base in kind.__mro__[:-1] for name, method in vars(base).items() if method is not None}
    # By convention, an object that is hashed by its value is immutable.
    if "__call__" in methods or {"__eq__", "__hash__"} <= methods or str(kind.__module__).startswith("streammesh."):
        return False
    return not (_is_resource(kind) or issubclass(kind, Enum | ModuleType | None))


def observe(value: Any) -> Observation:
    """Read a watched object and the data inside it."""
    observed: Observation = {}
    queue = [value]
    for part in islice(queue, MAX_VALUES):  # The list grows.
        kind: type = type(part)
        if (kind is tuple or is_watched(kind)) and id(part) not in observed and (parts := _read(part)) is not None:
            observed[id(part)] = part, parts
            queue += parts
    return observed


def has_changed(observed: Observation, journaled: Container[int]) -> bool:
    """Return whether an observed object has changed. The objects whose IDs are in ``journaled`` do not count."""
    return any(
        key not in journaled and (now := _read(value)) is not None and not is_unchanged(before, now)
        for key, (value, before) in observed.items()
    )


def _read(value: Any) -> list[Any] | None:
    """Return the values in an object, or None if it holds a resource or cannot be read."""
    with suppress(Exception):
        return _parts_of(value)
    return None


def _parts_of(value: Any) -> list[Any] | None:
    kind = type(value)
    if issubclass(kind, StringIO | BytesIO):
        return [hash(value.getvalue())]
    if kind is Random:
        return [hash(value.getstate())]
    if issubclass(kind, bytearray | array) or hasattr(kind, "__array_interface__"):
        with memoryview(value) as view:
            return [view.nbytes, view.nbytes <= MAX_BUFFER_BYTES and crc32(view.tobytes())]
    base: Any = next((base for base in _COLLECTIONS if issubclass(kind, base)), None)
    if base is not None:
        items = chain.from_iterable(dict.items(value)) if base is dict else base.__iter__(value)
        parts = [base.__len__(value), *islice(items, MAX_VALUES)]
        return None if any(map(_is_resource, {*map(type, parts)})) else parts
    attributes: Any = contents_of(value)
    if any(map(_is_resource, map(type, attributes.values()))):
        return None
    return [part for name, item in attributes.items() if _holds_data(kind, name, item) for part in (name, item)]


def _holds_data(kind: type, name: str, item: Any) -> bool:
    """Reading an object may fill its caches and private attributes. Only a container keeps its data in the latter."""
    descriptor = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
    if hasattr(type(descriptor), "__get__") and not hasattr(type(descriptor), "__set__"):
        return False
    is_storage = hasattr(kind, "__setitem__") and issubclass(type(item), _COLLECTIONS) and "cache" not in name
    return is_storage or not name.startswith("_")
