"""Decides which objects of a state are plain data, and reads and writes their contents without running their code."""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from enum import Enum
from functools import lru_cache
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

from streammesh.runs.engine.code_location import is_application_file
from streammesh.runtime.argument_copies import is_record

SCALARS = frozenset((type(None), bool, int, float, str, bytes))
COLLECTIONS: dict[str, type] = {
    kind.__name__: kind for kind in (list, deque, set, dict, defaultdict, OrderedDict, Counter)
}

#: The keys, indexes and attribute names that lead from the state to an object.
Path = tuple[Any, ...]
#: The items of a sequence or set, or the entries or attributes of any other object.
Contents = list[Any] | set[Any] | dict[Any, Any]


@lru_cache(1024)
def is_data(kind: type, workflow_file: str) -> bool:
    """Return whether a replay can create instances: of a collection, dataclass, model or plain application class."""
    if kind in COLLECTIONS.values() or kind is SimpleNamespace:
        return True
    bases = [base for base in kind.__mro__[:-1] if base.__module__ not in ("abc", "typing", "collections.abc")]
    if not bases or any(base.__module__ in ("builtins", "enum") for base in bases) or hasattr(kind, "__del__"):
        return False
    return all(_is_application_class(base, workflow_file) for base in bases) or (
        is_record(kind) and not _is_client(kind)
    )


@lru_cache(1024)
def is_tracked(kind: type, workflow_file: str) -> bool:
    """Return whether changes to instances are journaled. That includes the application's ORM models and subclasses."""
    if is_data(kind, workflow_file):
        return True
    is_value = issubclass(kind, Enum | type | tuple | frozenset | str | bytes | int | float)
    return not (is_value or _is_client(kind)) and _is_application_class(kind, workflow_file)


def _is_client(kind: type) -> bool:
    return hasattr(kind, "__exit__") or hasattr(kind, "__aexit__")


def _is_application_class(kind: type, workflow_file: str) -> bool:
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return kind.__module__ == "__main__" or (file.endswith(".py") and is_application_file(file, workflow_file))


def is_tuple(kind: type) -> bool:
    """Return whether a class is `tuple` or a named tuple."""
    return kind is tuple or (issubclass(kind, tuple) and hasattr(kind, "_make"))


def contents_of(value: Any) -> Contents:
    """Return a shallow snapshot of a tuple or a data object."""
    if isinstance(value, list | deque | tuple):
        return list(value)
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, set):
        return set(value)
    state: Any = object.__getstate__(value) if type(value) is not SimpleNamespace else vars(value)
    attributes, slots = state if isinstance(state, tuple) else (state, None)
    return {**(attributes or {}), **(slots or {})}


def is_same(one: Any, other: Any) -> bool:
    """Compare scalars by value, and all other objects by identity."""
    return one is other or (type(one) is type(other) and type(one) in SCALARS and one == other)


def is_unchanged(before: Any, now: Any) -> bool:
    """Compare two snapshots of an object."""
    if isinstance(before, set) or len(before) != len(now):
        return len(before) == len(now) and bool(before == now)
    return all(map(is_same, before, now)) and (
        isinstance(before, list) or all(map(is_same, before.values(), now.values()))
    )


def blank(kind: type) -> Any:
    """Create an instance without calling its constructor."""
    return SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)


def replace_items(target: Any, items: list[Any]) -> None:
    """Replace the items of a list or deque."""
    base: Any = list if isinstance(target, list) else deque
    base.clear(target)
    base.extend(target, items)


def put(target: Any, key: Any, value: Any) -> None:
    """Set an entry or attribute."""
    if _is_slot(target, key):
        object.__setattr__(target, key, value)
    else:
        (target if isinstance(target, dict) else vars(target))[key] = value


def remove(target: Any, key: Any) -> None:
    """Delete an entry or attribute, if it exists."""
    if not _is_slot(target, key):
        (target if isinstance(target, dict) else vars(target)).pop(key, None)
    elif key in contents_of(target):
        object.__delattr__(target, key)


def _is_slot(target: Any, key: Any) -> bool:
    if isinstance(target, dict):
        return False
    return any(type(vars(base).get(key)) is MemberDescriptorType for base in type(target).__mro__)


def follow(state: Any, path: Iterable[Any]) -> Any:
    """Return the object at ``path``. Raises LookupError or TypeError."""
    for key in path:
        holder: Any = state if isinstance(state, list | deque | tuple | dict) else contents_of(state)
        state = holder[key]
    return state


def reachable(state: Any, read: Callable[[Any], Contents | None]) -> dict[int, tuple[Any, Path]]:
    """Return the objects of a state and their shortest paths by ID. ``read`` returns the contents to look into."""
    found: dict[int, tuple[Any, Path]] = {}
    queue = deque[tuple[Any, Path]]([(state, ())])
    while queue:
        value, path = entry = queue.popleft()
        if (key := id(value)) in found:
            continue
        found[key] = entry
        contents = value if is_tuple(type(value)) else read(value)
        if contents and not isinstance(contents, set):
            pairs = contents.items() if isinstance(contents, dict) else enumerate(contents)
            queue += [(item, (*path, name)) for name, item in pairs if type(item) not in SCALARS]
    return found
