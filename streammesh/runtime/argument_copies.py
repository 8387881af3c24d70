"""Copies a local step's arguments and captured variables, so that the step cannot mutate its workflow's state.

A replay has a step's result, but not its mutations. Objects that outlive the run are passed by reference, because all
runs share them and the step may compare them with `is`.
"""

from __future__ import annotations

import asyncio
import copy
import gc
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from itertools import chain, islice
from random import Random
from types import (
    BuiltinMethodType,
    CellType,
    CoroutineType,
    FrameType,
    FunctionType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    TracebackType,
)
from typing import Any, NoReturn, Protocol, TypeVar, cast
from weakref import getweakrefcount

from streammesh.errors import ConfigError
from streammesh.runtime.digested_classes import was_library
from streammesh.runtime.value_kinds import (
    BUFFERS,
    COMMON_VALUES,
    SCALARS,
    VALUE_TYPES,
    attribute_names,
    facts_of,
    holds_only_data,
    is_record,
    per_class,
    slots_of,
)

_Value = TypeVar("_Value")
#: A function, its arguments, and the IDs of the objects among them that are passed by reference.
CopiedCall = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], frozenset[int]]

#: A collection with this many copied objects is a table. A run caches the copies of MAX_TABLES tables.
LARGE_ITEMS, MAX_TABLES = 1_000, 8
#: After a run has copied this many scalars from large collections, its steps share those copies too.
MAX_COPIED_SCALARS = 1_000_000
#: A run tracks the lengths of up to MAX_TRACKED_LISTS lists that have at least MIN_TRACKED_ITEMS items.
MIN_TRACKED_ITEMS, MAX_TRACKED_LISTS = 8, 256
#: A growing list can become a table after this many copies with the same length.
STABLE_AFTER = 4
#: The reference count of ``items[n]`` if only ``items`` holds it. It is measured, because it may vary by version.
_PROBE: list[Any] = [[]]
_ONE_HOLDER = sys.getrefcount(_PROBE[0])
_ONE_HOLDER_EACH = {*map(sys.getrefcount, _PROBE)}
_UNSET: Any = object()
_COLLECTION_BASES = (dict, list, tuple, set, deque, bytearray)
_COLLECTIONS = frozenset((dict, list, tuple, set, deque))
_CACHED = type(lru_cache(len))
_FUNCTIONS = (FunctionType, MethodType, BuiltinMethodType, MethodWrapperType, partial, _CACHED)
_ASYNCIO_TYPES = (asyncio.Event, asyncio.Queue, asyncio.Future)
_STATEFUL_TYPES = (*_ASYNCIO_TYPES, Iterator)
#: From Python 3.14, reading annotations evaluates them, which may raise.
_ANNOTATIONS = "__annotate__" if sys.version_info >= (3, 14) else "__annotations__"
#: Modules whose iterators are used up by reading. Files and database cursors are not treated as such.
_ITERATOR_MODULES = frozenset(("builtins", "itertools"))
#: The limit of the search for a buffer's holder, and the types that it skips because they lead to everything.
MAX_WALKED_OBJECTS = 10_000
_HUB_TYPES = (type, ModuleType, FrameType, TracebackType, CoroutineType, asyncio.Future, asyncio.AbstractEventLoop)


class Ownership(Protocol):
    """Decides whether an object belongs to the run that calls a step."""

    def outlives(self, value: object) -> bool:
        """Return whether other runs can reach ``value`` too."""

    def container_outlives(self, key: int) -> bool:
        """Do the same as `outlives` for the list or dict whose ID is ``key``."""

    def share(self, value: object) -> bool:
        """Return whether the run can reach ``value`` other than through the step."""


class Tables:
    """Caches copies of large collections, which steps share until the workflow or a step changes them.

    Otherwise a run that starts a step for each row of a table would copy the table each time, and block its agent.
    """

    def __init__(self) -> None:
        #: By a collection's ID: the objects that were copied with it, in the format of `_Copies._known`.
        self._found: dict[int, dict[int, tuple[Any, Any]]] = {}
        self._copied = 0
        #: By a list's ID: its last length, and for how many more copies it counts as growing.
        self._lengths: dict[int, tuple[int, int]] = {}

    def is_growing(self, key: int, length: int) -> bool:
        """Return whether the list with the ID ``key`` has recently changed its length, which makes caching useless."""
        last, left = self._lengths.get(key, (length, 0))
        left = max(0, left - 1) if last == length else STABLE_AFTER
        if key in self._lengths or len(self._lengths) < MAX_TRACKED_LISTS:
            self._lengths[key] = length, left
        return left > 0

    def flat_copy(self, value: Any) -> Any:
        """Copy a large list, set or dict of scalars. Return None if it holds anything else."""
        if found := self.find(value):
            return found[id(value)][1] if len(found) == 1 else None
        if not SCALARS.issuperset(map(type, chain(value, value.values()) if type(value) is dict else value)):
            return None
        clone = value.copy()
        self._copied += len(value)
        if self._copied > MAX_COPIED_SCALARS:
            self.keep(value, {id(value): (value, clone)})
        return clone

    def find(self, value: Any) -> dict[int, tuple[Any, Any]]:
        """Return the cached copies for ``value``, or {} if it has changed since."""
        copies = self._found.get(id(value), {})
        # This misses a change from 1 to 1.0, which is unlikely to be the only change in a large table.
        with suppress(Exception):
            if copies and _equal(copies[id(value)][1], value):
                return copies
        self._found.pop(id(value), None)
        return {}

    def copies(self) -> list[int]:
        """Return the IDs of the cached copies, which a step receives only while they equal their table."""
        return [id(copies[key][1]) for key, copies in self._found.items()]

    def keep(self, value: Any, copies: dict[int, tuple[Any, Any]]) -> None:
        """Cache the copies for ``value``, if they are plain data."""
        kinds = {type(original) for original, _ in copies.values()}
        if facts_of(type(value)).is_array_like or all(kind in _COLLECTIONS or is_record(kind) for kind in kinds):
            if len(self._found) == MAX_TABLES and id(value) not in self._found:
                del self._found[next(iter(self._found))]
            self._found[id(value)] = copies


class _RetryOwnership:
    """The ownership between the attempts of a step. Everything is already a copy, except what the first copy kept."""

    def outlives(self, value: object) -> bool:
        return False

    def container_outlives(self, key: int) -> bool:
        return False

    def share(self, value: object) -> bool:
        # These cannot be copied, and a retry would get only the rest of an iterator.
        return not isinstance(value, _ASYNCIO_TYPES) and (
            not isinstance(value, Iterator) or type(value).__module__ in _ITERATOR_MODULES
        )


def copied(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    kept: frozenset[int] = frozenset(),
    tables: Tables | None = None,
    *,
    plain: bool = False,
) -> tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]:
    """Copy a `detached` call for one attempt, so that it does not see the mutations of earlier attempts.

    Objects whose IDs are in ``kept`` are passed by reference.
    """
    return detached(function, args, kwargs, _RetryOwnership, kept=kept, tables=tables, plain=plain)[:3]


def snapshot(value: _Value) -> _Value:
    """Copy ``value`` for later use. Parts that cannot be copied are shared."""
    if type(value) is dict and SCALARS.issuperset(map(type, cast(Any, value).values())):
        return copy.copy(value)
    copies = _Copies(_RetryOwnership, "", (), Tables())
    clone = copies.whole(value)
    if held := _still_held(copies.buffers, clone):
        clone = _Copies(_RetryOwnership, "", held, Tables()).whole(value)
    return cast(_Value, clone)


def as_drawn(items: Iterable[_Value]) -> Iterable[_Value]:
    """Snapshot each item as it is produced, because a generator may reuse one list while its reader reads ahead."""
    return items if isinstance(items, list | tuple) else map(snapshot, items)


def detached(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    owners: Callable[[], Ownership],
    seed: str = "",
    kept: frozenset[int] = frozenset(),
    tables: Tables | None = None,
    *,
    single_use: bool = False,
    plain: bool = False,
) -> CopiedCall:
    """Return copies of ``function`` and its arguments, and the IDs of the objects that are passed by reference.

    This copies the arguments, a method's object, a partial's arguments and the captured variables. It recurses into
    collections, dataclasses, Pydantic models and instances of plain classes. Locks and clients inside them are shared.

    Objects that outlive the run, and those whose IDs are in ``kept``, are passed by reference. A copy of the run's
    random generator is reseeded with ``seed``, or every step would get the same numbers. ``tables`` caches the copies
    of large collections between calls. ``single_use`` means that the caller will not read ``args`` or ``kwargs`` again.
    ``plain`` means that ``function`` is known to be a module-level function, which needs no copy.

    Raises ConfigError if the step uses an event, queue, future or iterator of the run.
    """
    needs_no_copy = all_scalars(args, kwargs) or (single_use and _holds_only_unshared_data(args, kwargs))
    self_contained = plain or (
        type(function) is FunctionType
        and not (function.__closure__ or function.__defaults__ or function.__kwdefaults__)
    )
    if needs_no_copy and self_contained:
        return function, args, dict(kwargs), frozenset()
    copies = _Copies(owners, seed, kept, tables or Tables())
    clone = function if self_contained else copies.detached(function)
    given = args if needs_no_copy else tuple(map(copies.given, args))
    named = dict(kwargs) if needs_no_copy else {name: copies.given(argument) for name, argument in kwargs.items()}
    if held := _still_held(copies.buffers, [clone, given, named]):
        return detached(function, args, kwargs, owners, seed, kept | held, tables)
    return clone, given, named, frozenset(copies.kept)


def all_scalars(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bool:
    """Return whether the arguments are immutable scalars, which need no copy."""
    return SCALARS.issuperset(map(type, args)) and (not kwargs or SCALARS.issuperset(map(type, kwargs.values())))


def _holds_only_unshared_data(*roots: Any) -> bool:
    """Return whether ``roots`` hold only scalars, and lists and dicts that nothing else refers to, as literals do."""
    unvisited = [*roots]
    while unvisited:
        parent = unvisited.pop()
        if type(parent) is dict and not SCALARS.issuperset(map(type, parent)):
            return False
        if SCALARS.issuperset(map(type, parent.values() if type(parent) is dict else parent)):
            continue
        for place in parent if type(parent) is dict else range(len(parent)):
            if (kind := type(parent[place])) not in SCALARS:
                if (kind is not list and kind is not dict) or sys.getrefcount(parent[place]) != _ONE_HOLDER:
                    return False
                unvisited.append(parent[place])
    return True


def _still_held(buffers: set[int], clone: object) -> set[int]:
    """Return the IDs of the original ``buffers`` that ``clone`` still refers to.

    An object that cannot be copied, such as a `csv.writer` or a ZipFile, writes to them, so they must be shared too.
    """
    seen: set[int] = set()
    level = [clone] if buffers else []
    while level and len(seen) < MAX_WALKED_OBJECTS:
        fresh = {id(obj): obj for obj in level if type(obj) not in SCALARS and id(obj) not in seen}
        seen.update(fresh)
        inner = (obj for obj in islice(fresh.values(), MAX_WALKED_OBJECTS) if not _is_hub(type(obj)))
        # Skip module globals, to which every function refers.
        level = gc.get_referents(*(obj for obj in inner if type(obj) is not dict or "__builtins__" not in obj))
    return buffers & seen


def _is_hub(kind: type) -> bool:
    return issubclass(kind, _HUB_TYPES) or str(kind.__module__).startswith("streammesh.")


class _Copies:
    """The copies for one call of a step. An object that occurs several times is copied once."""

    def __init__(self, find_owners: Callable[[], Ownership], seed: str, kept: Iterable[int], tables: Tables) -> None:
        self._find_owners = find_owners
        self._seed = seed
        #: The IDs of the objects that are passed by reference.
        self.kept = {*kept}
        #: The IDs of the buffers, such as a StringIO, that were copied.
        self.buffers: set[int] = set()
        #: By ID: the original, kept alive so that its ID is not reused, and its copy.
        self._known: dict[int, tuple[Any, Any]] = {}
        self._tables = tables
        #: The IDs of the objects that occur more than once in the current value.
        self._aliased: set[int] = set()
        #: The events, queues and iterators inside the current value.
        self._nested_stateful: list[Any] = []
        #: Whether `_known` has all the copies, as a table needs.
        self._all_known = True

    @cached_property
    def _owners(self) -> Ownership:
        return self._find_owners()

    def _is_shared(self, value: Any) -> bool:
        """Return whether ``value`` is passed by reference, regardless of its type."""
        if (key := id(value)) not in self.kept:
            if not self._owners.outlives(value) and facts_of(type(value)).declared != "resource":
                return False
            self.kept.add(key)
        return True

    def given(self, value: Any) -> Any:
        """Copy an argument."""
        if type(value) in SCALARS or issubclass(type(value), VALUE_TYPES) or self._is_shared(value):
            return value
        if isinstance(value, _FUNCTIONS):
            return self.detached(value)
        # A MagicMock that stands in for a client also looks like an iterator.
        if isinstance(value, _STATEFUL_TYPES) and type(value).__module__ != "unittest.mock":
            return self._copy_or_refuse(value) if self._owners.share(value) else self.whole(value)
        clone = self.whole(value)
        for nested in self._nested_stateful:
            if self._owners.share(nested):
                self._refuse(nested)
        return clone

    def detached(self, function: Any) -> Any:
        """Copy a callable together with the objects that it uses."""
        if id(function) in self._known:
            return self._known[id(function)][1]
        if self._is_shared(function):
            return function
        if isinstance(function, partial):
            args, kwargs = map(self.given, function.args), function.keywords.items()
            return partial(
                self.detached(function.func), *args, **{name: self.given(argument) for name, argument in kwargs}
            )
        if isinstance(function, FunctionType):
            return self._with_copies(function)
        if isinstance(function, _CACHED):
            inner = self.detached(function.__wrapped__)
            # Start with an empty cache, as after a crash.
            return function if inner is function.__wrapped__ else lru_cache(**function.cache_parameters())(inner)
        owner = getattr(function, "__self__", function)
        if owner is None or isinstance(owner, type | ModuleType):
            return function
        clone = self.given(owner)
        if clone is owner or owner is function:
            return clone if owner is function else function
        if isinstance(function, MethodType):
            return MethodType(self.detached(function.__func__), clone)
        return getattr(clone, function.__name__)

    def _with_copies(self, function: FunctionType) -> FunctionType:
        """Copy a nested function with its closure variables and defaults."""
        code, known = function.__code__, self._known
        if "<locals>" not in code.co_qualname:
            # Module-level functions and methods capture nothing of the run.
            return function
        cells = [cell for cell in function.__closure__ or () if id(cell) not in known and not self._is_shared(cell)]
        known.update({id(cell): (cell, CellType()) for cell in cells})
        closure = [known.get(id(cell), (cell, cell))[1] for cell in function.__closure__ or ()]
        other = FunctionType(code, function.__globals__, function.__name__, None, tuple(closure))
        # The function may be in its own closure.
        known[id(function)] = function, other
        for cell in cells:
            # An empty cell stays empty.
            if (content := content_of(cell)) is not cell:
                known[id(cell)][1].cell_contents = self.given(content)
        other.__defaults__ = function.__defaults__ and tuple(map(self.given, function.__defaults__))
        named = function.__kwdefaults__
        other.__kwdefaults__ = named and {name: self.given(value) for name, value in named.items()}
        other.__dict__.update({name: self.given(value) for name, value in vars(function).items()})
        for name in ("__module__", "__qualname__", "__doc__", _ANNOTATIONS):
            setattr(other, name, getattr(function, name))
        return other

    def _copy_or_refuse(self, value: Any) -> Any:
        """Copy a stateful object that the workflow can still reach. Raises ConfigError if that is impossible."""
        if isinstance(value, _ASYNCIO_TYPES):
            self._refuse(value)
        clone = self.whole(value)
        if clone is value and isinstance(value, Iterator):
            self._refuse(value)
        if self._nested_stateful:
            self._refuse(self._nested_stateful[0])
        return clone

    @staticmethod
    def _refuse(value: Any) -> NoReturn:
        if isinstance(value, _ASYNCIO_TYPES):
            raise ConfigError(
                f"a step cannot use the workflow's asyncio object ({type(value).__name__}), because the step's "
                "changes to the object would be lost when the run is replayed; return a value from the step, and "
                "update the object in the workflow"
            )
        raise ConfigError(
            f"a step cannot consume the workflow's iterator ({type(value).__name__}), because the iterator's position "
            "would be lost when the run is replayed; pass a list to the step, or create the iterator in the step"
        )

    def whole(self, value: Any) -> Any:
        """Copy a value, or return the value itself if copying fails."""
        found, known = self._tables.find(value), self._known
        if found and known.keys().isdisjoint(found.keys()):
            known.update(found)
            return found[id(value)][1]
        self._nested_stateful.clear()
        self._aliased.clear()
        if type(value) is list and id(value) not in known and _are_own_rows(value):
            rows = [*map(dict.copy, value)] if type(value[0]) is dict else [row[:] for row in value]
            known[id(value)] = value, rows
            return rows
        before, kept = len(known), len(self.kept)
        try:
            clone = self._copy(value, False)
        except ConfigError:
            raise
        except Exception:
            # A user class raised, or the value is nested too deeply. Discard the partial copies.
            while len(known) > before:
                known.popitem()
            return value
        is_table = self._all_known and len(known) - before >= LARGE_ITEMS
        if is_table and len(self.kept) == kept and not self._nested_stateful:
            copies = dict(islice(known.items(), before, None))
            # A copy that shares objects with this call's other arguments cannot be reused.
            if self._aliased <= copies.keys():
                self._tables.keep(value, copies)
        return clone

    def _copy(self, value: Any, pure: bool) -> Any:
        """Copy ``value`` recursively. ``pure`` means that it is already known to contain only data."""
        kind = type(value)
        if kind in COMMON_VALUES:
            return value
        if kind is list or (kind is dict and SCALARS.issuperset(map(type, value))):
            return self._copy_plain(value, pure)
        known = self._known
        if (key := id(value)) in known:
            self._aliased.add(key)
            return known[key][1]
        if key in self.kept or isinstance(value, VALUE_TYPES):
            return value
        facts = facts_of(kind)
        if self._owners.outlives(value) or facts.declared == "resource":
            self.kept.add(key)
            return value
        if facts.forbids_copies:
            return value
        if facts.is_array_like:
            copies = self._tables.find(value) or {key: (value, copy.deepcopy(value))}
            if type(size := getattr(value, "size", 0)) is int and size >= LARGE_ITEMS:
                self._tables.keep(value, copies)
            known.update(copies)
            return known[key][1]
        if isinstance(value, _COLLECTION_BASES) or kind in BUFFERS:
            return self._copy_collection(value, pure)
        return self._copy_object(value, key, pure) if facts.is_attribute_only else self._copy_other(value)

    def _copy_collection(self, value: Any, pure: bool) -> Any:
        is_large = type(value) in (set, dict) and len(value) >= LARGE_ITEMS
        if is_large and (clone := self._tables.flat_copy(value)) is not None:
            self._known[id(value)] = value, clone
            return clone
        if isinstance(value, dict):
            return self._copy_dict(value, pure)
        if isinstance(value, list | deque):
            return self._copy_sequence(value, pure)
        return self._copy_tuple(value, pure) if isinstance(value, tuple) else self._copy_set_or_buffer(value, pure)

    def _copy_plain(self, value: Any, pure: bool) -> Any:
        """Copy a list or dict. Most arguments are nested lists and dicts, so one loop handles them all."""
        known, kept, outlives = self._known, self.kept, self._owners.container_outlives
        root = [value]
        #: Shallow copies, whose items are still the originals.
        unfinished: list[Any] = [root]
        while unfinished:
            parent = unfinished.pop()
            for place, item in parent.items() if type(parent) is dict else enumerate(parent):
                if (kind := type(item)) in COMMON_VALUES:
                    continue
                if kind is not list and (kind is not dict or not SCALARS.issuperset(map(type, item))):
                    parent[place] = self._copy(item, pure)
                # Call `id` only once, because each call runs the process's audit hooks.
                elif (key := id(item)) in known:
                    self._aliased.add(key)
                    parent[place] = known[key][1]
                elif key in kept or outlives(key):
                    kept.add(key)
                elif len(item) >= LARGE_ITEMS and (clone := self._tables.flat_copy(item)) is not None:
                    known[key] = item, clone
                    parent[place] = clone
                else:
                    parent[place] = clone = item.copy()
                    known[key] = item, clone
                    if kind is list and len(item) >= MIN_TRACKED_ITEMS and self._tables.is_growing(key, len(item)):
                        self._copy_items(clone, pure)
                    else:
                        unfinished.append(clone)
        return root[0]

    def _copy_items(self, clone: list[Any], pure: bool) -> None:
        """Replace the items in the shallow copy of a growing list, such as a chat history, with copies.

        A list or dict that only its parent refers to has no alias and no other owner. It needs no lookup by ID, which
        costs more than the copy.
        """
        self._all_known = False
        # The parent's shallow copy is a second holder.
        values, references, unshared = COMMON_VALUES, sys.getrefcount, _ONE_HOLDER + 1
        level: list[Any] = [clone]
        # The last level has most of the items.
        while not (_are_flat(level[:1]) and _are_flat(level)):
            parents, level = level, []
            for parent in parents:
                plain_keys = True
                # Do not put the item in a variable before its references are counted.
                for place in parent if type(parent) is dict else range(len(parent)):
                    if type(place) is not str and type(place) not in values:
                        plain_keys = False
                    if (kind := type(parent[place])) is str or kind in values:
                        continue
                    if (
                        (kind is dict or kind is list)
                        and references(parent[place]) == unshared
                        and len(item := parent[place]) < LARGE_ITEMS
                    ):
                        parent[place] = item = item.copy()
                        level.append(item)
                    else:
                        parent[place] = self._copy(parent[place], pure)
                if not plain_keys:
                    pairs = [(self._copy(key, pure), item) for key, item in parent.items()]
                    parent.clear()
                    parent.update(pairs)

    def _copy_dict(self, value: Any, pure: bool) -> Any:
        clone = copy.copy(value)
        self._known[id(value)] = value, clone
        if not SCALARS.issuperset(map(type, value)):
            # Keys may be hashed by identity, so they must be the same copies that the step looks up.
            clone.clear()
            clone.update((self._copy(key, pure), self._copy(item, pure)) for key, item in value.items())
        elif not SCALARS.issuperset(map(type, dict.values(value))):
            # Bypass the methods of a subclass. Those of a MultiValueDict return only a key's last value.
            for key, item in dict.items(value):
                dict.__setitem__(clone, key, self._copy(item, pure))
        return self._with_attributes(value, clone, pure)

    def _copy_sequence(self, value: Any, pure: bool) -> Any:
        clone = copy.copy(value)
        self._known[id(value)] = value, clone
        if not SCALARS.issuperset(map(type, value)):
            for index, item in enumerate(value):
                clone[index] = self._copy(item, pure)
        return self._with_attributes(value, clone, pure)

    def _copy_set_or_buffer(self, value: Any, pure: bool) -> Any:
        kind = type(value)
        clone: Any
        reseed = kind is Random and self._seed and self._owners.share(value)
        if isinstance(value, set) and kind is not set and not _is_library(kind):
            # `copy.copy` would pass the items to the subclass's constructor, which may take other arguments.
            set.update(clone := set.__new__(kind), value)
        else:
            clone = Random(f"{self._seed} {value.getstate()}") if reseed else copy.copy(value)
        self._known[id(value)] = value, clone
        if not isinstance(value, set | Random):
            self.buffers.add(id(value))
        if isinstance(value, set) and not SCALARS.issuperset(map(type, value)):
            clone.clear()
            clone.update(self._copy(item, pure) for item in value)
        return self._with_attributes(value, clone, pure)

    def _copy_tuple(self, value: Any, pure: bool) -> Any:
        kind = type(value)
        items = [self._copy(item, pure) for item in value]
        if all(map(lambda copied_item, other: copied_item is other, items, value)):
            return value
        clone = getattr(kind, "_make", kind)(items)
        self._known[id(value)] = value, clone
        return clone

    def _copy_other(self, value: Any) -> Any:
        """Copy a function. Return a resource as it is, and note it if it is stateful."""
        kind = type(value)
        if isinstance(value, _FUNCTIONS):
            # For example, a lambda in one of the workflow's dicts.
            within, self._nested_stateful = self._nested_stateful, []
            self._known[id(value)] = value, (clone := self.detached(value))
            self._nested_stateful = within
            return clone
        if isinstance(value, _ASYNCIO_TYPES) or (isinstance(value, Iterator) and kind.__module__ in _ITERATOR_MODULES):
            self._nested_stateful.append(value)
        return value

    def _with_attributes(self, value: Any, clone: Any, pure: bool) -> Any:
        """Copy the attributes that a user's collection subclass adds to ``clone``, and return ``clone``."""
        if type(value).__module__ != "builtins" and not _is_library(type(value)):
            for name in attribute_names(value):
                object.__setattr__(clone, name, self._copy(getattr(value, name), pure))
        return clone

    def _copy_object(self, value: Any, key: int, pure: bool) -> Any:
        """Copy an object by its attributes, unless other code may depend on its identity."""
        if not pure and self._has_outside_references(value):
            if not holds_only_data(value, self._is_shared):
                self._known[key] = value, value
                return value
            pure = True
        if _is_standard_model(type(value)):
            return self._copy_model(value, key, pure)
        # Copy only after the check, so that no copy is created and then discarded.
        clone = copy.copy(value)
        self._known[key] = value, clone
        for name in [*attribute_names(value)]:
            item = getattr(value, name)
            object.__setattr__(clone, name, item if type(item) in COMMON_VALUES else self._copy(item, pure))
        return clone

    def _copy_model(self, value: Any, key: int, pure: bool) -> Any:
        """Copy a Pydantic model. Its ``__copy__`` would first make shallow copies of the same parts."""
        kind: Any = type(value)
        clone, fields = kind.__new__(kind), value.__dict__.copy()
        object.__setattr__(clone, "__dict__", fields)
        self._known[key] = value, clone
        for name, item in fields.items():
            if type(item) not in COMMON_VALUES:
                fields[name] = self._copy(item, pure)
        for name in slots_of(kind):
            if (item := getattr(value, name, _UNSET)) is None:
                object.__setattr__(clone, name, None)
            elif item is not _UNSET:
                item = item.copy() if name == "__pydantic_fields_set__" else self._copy(item, pure)
                object.__setattr__(clone, name, item)
        return clone

    def _has_outside_references(self, value: Any) -> bool:
        """Return whether other code may refer to the object.

        A library's client is known to its threads and connections. An ORM's state has a weak reference to its row.
        """
        if _is_library(type(value)):
            return True
        return getweakrefcount(value) > 0 and any(
            _is_library(type(getattr(value, name))) for name in attribute_names(value)
        )


def _is_library(kind: type) -> bool:
    """Idempotency keys are digests of these copies, so an undeclared class keeps the answer of release 0.4."""
    return was_library(kind) and not facts_of(kind).declared


def content_of(cell: CellType) -> Any:
    """Return a cell's value, or the cell itself if it is empty."""
    try:
        return cell.cell_contents
    except ValueError:
        return cell


def _equal(value: Any, other: Any) -> bool:
    """Compare two values, including arrays and data frames, whose ``==`` is element-wise. May raise anything."""
    if not facts_of(type(value)).is_array_like:
        return bool(value == other)
    if hasattr(value, "equals"):
        return bool(value.equals(other))
    return bool((value.shape, value.dtype, value.tobytes()) == (other.shape, other.dtype, other.tobytes()))


def _are_flat(rows: list[Any]) -> bool:
    """Return whether ``rows`` are dicts, or else lists and tuples, that hold only values. This has no Python loop."""
    if (kinds := {*map(type, rows)}) == {dict}:
        parts = chain.from_iterable(chain(map(dict.values, rows), rows))
    elif kinds <= {list, tuple}:
        parts = chain.from_iterable(rows)
    else:
        return False
    return COMMON_VALUES.issuperset(map(type, parts))


def _are_own_rows(rows: list[Any]) -> bool:
    """Return whether a list has only small, flat rows that nothing else refers to, and is too short for a table."""
    return (
        MIN_TRACKED_ITEMS <= len(rows) < LARGE_ITEMS - 1
        and _are_flat(rows[:1])
        and {*map(sys.getrefcount, rows)} == _ONE_HOLDER_EACH
        and _are_flat(rows)
        and max(map(len, rows)) < LARGE_ITEMS
    )


@per_class
def _is_standard_model(kind: type) -> bool:
    """Return whether the class is a Pydantic model that does not customize its copies."""
    return getattr(getattr(kind, "__copy__", None), "__module__", None) == "pydantic.main"
