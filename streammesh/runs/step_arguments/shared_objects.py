"""Decides whether a step argument belongs to the run or is shared with other runs."""

from __future__ import annotations

import asyncio
import gc
import inspect
import math
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection, Mapping
from enum import IntEnum
from functools import cached_property, partial
from itertools import filterfalse
from types import (
    AsyncGeneratorType,
    BuiltinFunctionType,
    CellType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, cast
from weakref import WeakKeyDictionary

from streammesh.runs.engine.code_location import is_ours, own_frames
from streammesh.runs.engine.cpython.asyncio_tasks import RunTask
from streammesh.runs.engine.cpython.event_loop import RunLoop
from streammesh.runs.step_arguments.named_objects import (
    CACHE,
    FIXED,
    MAX_ITEMS,
    captured_by,
    is_others,
    named_objects,
    variables_in,
)
from streammesh.runtime.argument_copies import content_of
from streammesh.runtime.value_kinds import is_record

#: The function attribute that lists the objects known to outlive the run.
LASTING = "_streammesh_lasting"
#: The search is breadth-first and bounded, so that it cannot block the agent.
MAX_OBJECTS = 100_000
#: The most getters, such as `get_app` and `get_client`, between a module and a client.
MAX_GETTERS = 3
_FIXED = FIXED | {ModuleType}
#: The standard library types that hold user objects.
_HOLDERS = (
    *(dict, list, tuple, set, frozenset, deque, MappingProxyType, SimpleNamespace),
    *(FunctionType, MethodType, BuiltinFunctionType, partial, CellType),
)
#: The collections in which a module may keep clients, such as one for each customer.
_COLLECTIONS = frozenset((dict, list, tuple, set, deque, OrderedDict, defaultdict, CACHE))
#: Most steps ask only about lists and dicts. Cells are needed to follow each closure once.
_ALWAYS_INDEXED = frozenset((dict, list, CellType))
_FRAME_ATTRIBUTE_PREFIXES = {CoroutineType: "cr", GeneratorType: "gi", AsyncGeneratorType: "ag"}


#: By module: its namespaces, their total size, and the variables that hold objects.
_module_variables: WeakKeyDictionary[
    ModuleType, tuple[list[Mapping[str, Any]], int, list[tuple[Mapping[str, Any], str]]]
] = WeakKeyDictionary()


class Lifetime(IntEnum):
    """How long an object lives, from the weakest to the strongest evidence that it outlives the run."""

    RUN = 0
    #: Found only in a collection of more than MAX_ITEMS items, or the search was inconclusive.
    LARGE_COLLECTION = 1
    PROCESS = 2


def lifetime_of(values: list[Any], root: RunTask | None, loop: RunLoop, function: Any) -> Lifetime:
    """Return the shortest lifetime among the objects that a compensation uses.

    Unlike the search that each step makes, this one has no size limit: a wrong answer would repeat a compensation.
    """
    values = values and [*filterfalse(OwnerSearch(root, loop, function).outlives, values)]
    if not values:
        return Lifetime.PROCESS
    owners = OwnerSearch(root, loop, function, max_items=math.inf)
    shared = all(owners.outlives(value) or (owners.inconclusive and not _is_container(value)) for value in values)
    return Lifetime.LARGE_COLLECTION if shared else Lifetime.RUN


def _is_container(value: object) -> bool:
    return type(value).__module__ == "builtins" or is_record(type(value))


class OwnerSearch:
    """Finds the owners of objects at the point where the workflow task ``root`` starts a step with ``function``."""

    def __init__(self, root: RunTask | None, loop: RunLoop, function: Any, max_items: float = MAX_ITEMS) -> None:
        self._max_items = max_items
        #: Whether a search stopped before it had seen every object.
        self.inconclusive = False
        self._frames = [*own_frames(sys._getframe(1))]
        #: The IDs of the long-lived objects, and the objects whose IDs `_index` has yet to add.
        self._lasting: set[int] = set()
        self._unindexed: list[Any] = []
        #: The long-lived collections and caches, whose items are read on demand.
        self._collections: list[Any] = []
        self._modules: set[Any] = set()
        #: By class: its instances among its own attributes.
        self._constants: dict[type, list[Any]] = {}
        #: The workflow's code objects with their globals, and the other objects from which its names are followed.
        self._codes = [(frame.f_code, frame.f_globals) for frame in self._frames]
        self._starts: list[Any] = []
        self._root_functions: list[Any] = []
        self._method_of = id(getattr(function.func if type(function) is partial else function, "__self__", None))
        if type(function) is FunctionType and (known := getattr(function, LASTING, ())):
            self._mark(known)
        self._root = root and root.get_coro()
        self._add_workflow_roots(self._root, function)
        #: The objects that the run is known to reach.
        self._found: dict[int, object] = {}
        self._rest = [loop]

    @cached_property
    def _next(self) -> list[Any]:
        """The objects that `share` visits next."""
        return [*(obj for frame in self._frames for obj in _variables_of(frame).values()), self._root]

    def _add_workflow_roots(self, root: Any, function: Any) -> None:
        root_functions = []
        if isinstance(root, CoroutineType) and (root_frame := root.cr_frame) is not None:
            code = root.cr_code
            # This is the only way to get from a coroutine to its function.
            root_functions = [obj for obj in gc.get_referents(root) if getattr(obj, "__code__", None) is code]
            # The first argument is the run, or the object whose method the workflow is.
            first = _variables_of(root_frame).get(code.co_varnames[0])
            self._starts += first if type(first) is tuple else (first,)
            self._root_functions = root_functions
            self._starts += [known for obj in root_functions for known in getattr(obj, LASTING, ())]
            self._add([*root_functions, *self._starts])
            self._codes.append((code, root_frame.f_globals))
        elif root is not None:
            # The workflow has returned, and another task's compensation is running.
            self._add([function])
        for obj in (function, *root_functions):
            self._add_module(getattr(obj, "__module__", None))
        for frame in self._frames:
            self._add_module(frame.f_globals.get("__name__"))

    def _add_module(self, name: Any) -> None:
        if name not in self._modules:
            self._modules.add(name)
            self._add(_variables(sys.modules.get(name)))

    def _add(self, values: list[Any]) -> None:
        """Mark objects as long-lived, with their attributes or, for functions, their closure variables."""
        self._mark(values)
        for obj in values:
            if (kind := type(obj)) is FunctionType:
                if obj.__closure__:
                    cells = [cell for cell in obj.__closure__ if id(cell) not in self._lasting]
                    self._mark(cells)
                    self._add(around := [*map(content_of, cells)])
                    self._starts += around
            elif kind in _COLLECTIONS:
                if kind is CACHE or len(obj) <= self._max_items:
                    self._collections.append(obj)
            elif kind.__dictoffset__:
                try:
                    self._mark([*vars(obj).values()])
                except Exception:
                    # A proxy may raise while its target is unavailable.
                    continue

    def _mark(self, values: Collection[Any]) -> None:
        """Mark objects as long-lived. Most IDs are left to `_index`, because each `id` call runs the audit hooks."""
        self._unindexed += values
        for obj in values:
            if type(obj) in _ALWAYS_INDEXED:
                self._lasting.add(id(obj))

    def _index(self) -> None:
        """Complete `_lasting`."""
        if self._unindexed:
            self._lasting.update(map(id, self._unindexed))
            self._unindexed = []

    def outlives(self, value: object) -> bool:
        """Return whether other runs can reach ``value`` too.

        That holds for a module variable, a variable of a function around the workflow, an attribute of those or of its
        own class, and the object whose method the workflow is. Unless it is a list, dict or record, it also holds for
        an item of such a variable and a variable of an imported module. Deeper objects count if the workflow's code
        names the way to them.
        """
        kind = type(value)
        if kind is dict or kind is list:
            return self.container_outlives(id(value))
        if kind.__module__ != "builtins":
            if (constants := self._constants.get(kind)) is None:
                self._add_module(kind.__module__)
                variables = [obj for namespace in kind.__mro__[:-1] for obj in [*vars(namespace).values()]]
                constants = self._constants[kind] = [obj for obj in variables if type(obj) is kind]
            if constants and any(obj is value for obj in constants):
                return True
        self._index()
        key = id(value)
        if key in self._lasting or _is_container(value):
            return self.container_outlives(key)
        while self._collections:
            items = gc.get_referents(holder := self._collections.pop())
            self._lasting.update(map(id, items))
            if type(holder) is CACHE:
                # An unbounded cache keeps its results in a dict.
                self._collections += [obj for obj in items if type(obj) is dict and len(obj) <= self._max_items]
        return key in self._lasting or key in self._imported_variables or key in self._named_with_getters

    def container_outlives(self, key: int) -> bool:
        """Do the same as `outlives` for the list or dict whose ID is ``key``."""
        if key in self._lasting:
            return True
        return key in (self._named_with_getters if key == self._method_of else self._named)

    def name_of(self, value: object) -> str:
        """Return the dotted name by which the workflow's code reaches a long-lived object, or ''."""
        variables = (*variables_in(self._codes), *self._own_variables)
        return next((name for name, obj in variables if obj is value), "") or self._named_with_getters.get(
            id(value), ""
        )

    @cached_property
    def _own_variables(self) -> list[tuple[str, Any]]:
        """The names and values of the workflow's ``self`` and closure variables, and of those of its helpers."""
        found = [variable for function in self._root_functions for variable in captured_by(function)]
        seen = set(self._root_functions)
        for route, obj in found:  # The list grows.
            if type(obj) is FunctionType and obj not in seen:
                seen.add(obj)
                found += [(f"{route}.{name}", inner) for name, inner in captured_by(obj)]
        return [*found, *(("self", obj) for obj in self._starts[:1] if self._root_functions)]

    @cached_property
    def _named(self) -> dict[int, str]:
        return self._follow_names(0)

    @cached_property
    def _named_with_getters(self) -> dict[int, str]:
        return self._follow_names(MAX_GETTERS)

    def _follow_names(self, calls: int) -> dict[int, str]:
        starts = [*(self._own_variables if calls else ()), *(("", obj) for obj in self._starts)]
        found, complete = named_objects(self._codes, starts, calls, self._max_items)
        self.inconclusive |= not complete
        return found

    @cached_property
    def _imported_variables(self) -> set[int]:
        """The IDs of the variables of imported modules, in which a getter may cache a client."""
        names = {name for frame in self._frames for name in _imported_by(frame.f_globals)}
        return {id(obj) for name in names for obj in [*getattr(sys.modules.get(name), "__dict__", {}).values()]}

    def share(self, value: object) -> bool:
        """Return whether the run can reach ``value`` other than through the step and through long-lived objects."""
        self._index()
        found = self._found
        while id(value) not in found and len(found) < MAX_OBJECTS and (self._next or self._rest):
            if not self._next:
                # Search other tasks last. There may be thousands, and the current task holds most objects.
                self._next = self._rest.pop().in_hand()
            fresh = {id(obj): obj for obj in self._next if type(obj) not in _FIXED and id(obj) not in found}
            found.update(fresh)
            leading = [obj for key, obj in fresh.items() if _is_traversable(obj) and key not in self._lasting]
            self._next = gc.get_referents(*leading)
        return id(value) in found


class LazyOwnerSearch:
    """Starts an `OwnerSearch` on first use, because most steps need none."""

    __slots__ = ("_arguments", "_search")

    def __init__(self, root: RunTask | None, loop: RunLoop, function: Any) -> None:
        self._arguments = root, loop, function
        self._search: OwnerSearch | None = None

    def __call__(self) -> OwnerSearch:
        self._search = self._search or OwnerSearch(*self._arguments)
        return self._search

    def name_of(self, value: object) -> str:
        """See `OwnerSearch.name_of`."""
        return self().name_of(value)


def _imported_by(space: dict[str, Any]) -> set[str]:
    """Return the names of the application and third-party modules that a module imports from."""
    values = [*space.values()]
    names = {obj.__module__ for obj in values if type(obj) is FunctionType}
    return set(filter(is_others, names | {obj.__name__ for obj in values if type(obj) is ModuleType}))


def _variables_of(frame: FrameType) -> dict[str, Any]:
    found = {**frame.f_locals}
    if sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        # The frame would keep them alive: an async generator of the workflow would end later than in a replay.
        frame.f_locals.clear()
    return found


def _variables(module: Any) -> list[Any]:
    """Return the objects in the variables of a module and of its classes."""
    if not issubclass(type(module), ModuleType):
        return []
    namespaces, size, places = _module_variables.get(module, ([], -1, []))
    if size != sum(map(len, namespaces)):
        space = vars(module)
        namespaces = [space, *(vars(obj) for obj in [*space.values()] if issubclass(type(obj), type))]
        places = [
            (namespace, name)
            for namespace in namespaces
            for name, obj in [*namespace.items()]
            if _may_hold_object(name, obj)
        ]
        _module_variables[module] = namespaces, sum(map(len, namespaces)), places
    return [namespace.get(name) for namespace, name in places]


def _may_hold_object(name: str, value: Any) -> bool:
    """Return whether a variable holds, or may later hold, an object that is neither code nor a constant.

    Only the type is inspected, because `isinstance` would run the code of proxies.
    """
    kind = type(value)
    if name.startswith("__") or kind is BuiltinFunctionType or issubclass(kind, type):
        return False
    if kind is FunctionType:
        return value.__closure__ is not None
    if kind is CACHE:
        return True
    return value is None or not (kind in _FIXED or hasattr(kind, "__get__"))


def _is_traversable(value: Any) -> bool:
    """Return whether code that has ``value`` can reach the objects that it refers to."""
    kind = type(value)
    if kind is dict:
        # Not the variables of a module, to which each function refers.
        return "__builtins__" not in value and "__build_class__" not in value
    if kind in _FRAME_ATTRIBUTE_PREFIXES:
        # A running coroutine is on the stack of this step.
        return not getattr(value, f"{_FRAME_ATTRIBUTE_PREFIXES[kind]}_running") and not is_ours(
            getattr(value, f"{_FRAME_ATTRIBUTE_PREFIXES[kind]}_code")
        )
    if issubclass(kind, asyncio.Future):
        return cast(bool, value.done())
    return not issubclass(kind, type) and (issubclass(kind, _HOLDERS) or is_others(kind.__module__))
