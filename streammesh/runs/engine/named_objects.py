"""Finds the objects to which the names in a workflow's code lead from the variables of modules, at any depth.

``app.state.audit`` is there for all runs, and no variable of a module holds it. A walk through everything that the
modules hold would cost each step milliseconds; the names that the code mentions lead to a few objects. No code of the
user's is called.
"""

from __future__ import annotations

import gc
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache, lru_cache
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from streammesh.functions.argument_copies import is_record

__all__ = ["CACHE", "COLLECTIONS", "FIXED", "ITEMS", "is_others", "named_objects"]

#: The walk ends after so many objects, the nearest first.
MOST = 5_000
#: Collections with more items are tables, not homes of objects.
ITEMS = 1_000
FIXED = frozenset((type(None), bool, int, float, str, bytes, CodeType))
#: The types of which a module's variable may hold the objects that it keeps, such as one for each customer.
CACHE = type(lru_cache(len))
COLLECTIONS = frozenset((dict, list, tuple, set, deque, OrderedDict, defaultdict, CACHE))
_AROUND_ONE = frozenset((CellType, MethodType, classmethod, staticmethod))
#: A class answers by these for names that it does not have.
_HOOKS = frozenset(("__getattr__", "__getitem__", "__call__"))


def named_objects(codes: Iterable[tuple[CodeType, dict[str, Any]]], starts: Iterable[object], calls: int) -> set[int]:
    """The ids of the objects to which the names in ``codes`` lead, from the variables of their modules and ``starts``.

    With ``calls`` above 0 the way also goes through so many functions, and through the items of collections. Lists,
    dicts and records among those items are not in the answer: a run may have put its own there.
    """
    walk = _Walk()
    for code, variables in codes:
        walk.enter(code, variables, calls)
    walk.ahead.extend((one, calls, False) for one in starts)
    return walk.finish()


class _Walk:
    def __init__(self) -> None:
        self._names = {*_HOOKS}
        #: By its id: the variables or attributes of something, and how many calls are left from there.
        self._spaces: dict[int, tuple[Mapping[str, Any], int]] = {}
        #: An object, how many calls are left, and whether it is an item of a collection.
        self.ahead: deque[tuple[Any, int, bool]] = deque()
        #: They are kept until the end, so that no other object gets one of their ids.
        self._seen: dict[int, object] = {}
        self._found: set[int] = set()

    def enter(self, code: CodeType, variables: Mapping[str, Any], calls: int) -> None:
        self._names |= _names_in(code)
        self._spaces.setdefault(id(variables), (variables, calls))

    def finish(self) -> set[int]:
        known = None
        while known != (known := (len(self._names), len(self._spaces))) and len(self._seen) < MOST:
            for space, calls in self._spaces.values():
                self.ahead.extend((space.get(name), calls, False) for name in space.keys() & self._names)
            while self.ahead and len(self._seen) < MOST:
                value, calls, is_item = self.ahead.popleft()
                kind = type(value)
                if kind in FIXED:
                    continue
                if not is_item or not (kind.__module__ == "builtins" or is_record(kind)):
                    self._found.add(id(value))
                if id(value) not in self._seen:
                    self._seen[id(value)] = value
                    self._visit(value, kind, calls)
        return self._found

    def _visit(self, value: Any, kind: type, calls: int) -> None:
        if kind is FunctionType:
            if calls and is_others(value.__module__):
                self.enter(value.__code__, value.__globals__, calls - 1)
                self.ahead.extend((one, calls, True) for one in value.__closure__ or ())
        elif kind is property:
            if type(value.fget) is FunctionType:
                self._names |= _names_in(value.fget.__code__)
        elif kind in _AROUND_ONE or kind in COLLECTIONS:
            if calls and (kind is CACHE or kind in _AROUND_ONE or len(value) <= ITEMS):
                self.ahead.extend((one, calls, True) for one in gc.get_referents(value))
        elif issubclass(kind, type):
            self._look_into(_variables_of_class(value), calls)
        elif is_others(value.__name__ if kind is ModuleType else kind.__module__) or kind is SimpleNamespace:
            self._look_into(_attributes(value, kind), calls)
            self.ahead.append((kind, calls, False))

    def _look_into(self, spaces: Iterable[Mapping[str, Any]], calls: int) -> None:
        self._spaces.update({id(one): (one, calls) for one in spaces if id(one) not in self._spaces})


def _attributes(value: Any, kind: type) -> list[Mapping[str, Any]]:
    """Its ``__dict__`` and its slots; where its class makes up attributes, also the dicts in which it may keep them."""
    spaces: list[Mapping[str, Any]] = []
    with suppress(Exception):
        spaces.append(object.__getattribute__(value, "__dict__"))
    homes = _variables_of_class(kind)
    for home in homes:
        if slots := home.get("__slots__"):
            spaces.append(found := {})
            for name in (slots,) if isinstance(slots, str) else slots:
                with suppress(Exception):
                    found[name] = home[name].__get__(value)
    if any("__getattr__" in home for home in homes):
        spaces += [one for space in spaces for one in [*space.values()] if type(one) is dict and len(one) <= ITEMS]
    return spaces


def _variables_of_class(kind: type) -> list[Mapping[str, Any]]:
    return [vars(one) for one in kind.__mro__[:-1] if is_others(one.__module__)]


@lru_cache(4096)
def _names_in(code: CodeType) -> frozenset[str]:
    """The names and texts in a function and in its inner functions: ``getattr(app, "audit")`` has a text."""
    inner = (_names_in(one) for one in code.co_consts if type(one) is CodeType)
    return frozenset(code.co_names).union((one for one in code.co_consts if type(one) is str), *inner)


@cache
def is_others(module: Any) -> bool:
    """Whether the module is neither Python's nor ours. Some classes have a property of that name."""
    home = module.partition(".")[0] if isinstance(module, str) else ""
    return home == "__main__" or home not in sys.stdlib_module_names | {"streammesh", ""}
