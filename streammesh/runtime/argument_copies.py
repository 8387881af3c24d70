"""Copies a local step's arguments and captured variables, so that the step cannot mutate its workflow's state.

A replay has a step's result, but not its mutations. Objects that outlive the run are passed by reference, because all
runs share them and the step may compare them with `is`.
"""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import gc
import sys
from array import array
from collections import ChainMap, UserDict, UserList, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from io import BytesIO, StringIO
from itertools import chain, islice
from pathlib import Path, PurePath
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
    SimpleNamespace,
    TracebackType,
)
from typing import Any, NoReturn, Protocol, TypeVar, cast
from uuid import UUID
from weakref import getweakrefcount

from streammesh.errors import ConfigError
from streammesh.wire.rewording import error_message

_Value = TypeVar("_Value")
#: A function, its arguments, and the IDs of the objects among them that are passed by reference.
CopiedCall = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], frozenset[int]]

#: Immutable types.
_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_IMMUTABLE_TYPES = (str, int, float, bytes, frozenset, date, time, timedelta, Decimal, UUID, PurePath, Enum)
#: Standard library types that `copy.copy` copies completely, and those whose whole state is in their attributes.
_SHALLOW_COPYABLE, _ATTRIBUTE_ONLY = (
    frozenset((Random, array, StringIO, BytesIO)),
    frozenset((SimpleNamespace, ChainMap, UserDict, UserList)),
)
#: Modules whose objects may hold locks or files. A copy of an anyio lock would succeed, but would lock nothing.
_STDLIB = sys.stdlib_module_names - {"argparse", "configparser", "email"} | {"anyio"}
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
        if not _SCALARS.issuperset(map(type, chain(value, value.values()) if type(value) is dict else value)):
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
        if _is_array_like(type(value)) or all(kind in _COLLECTIONS or is_record(kind) for kind in kinds):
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
    if type(value) is dict and _SCALARS.issuperset(map(type, cast(Any, value).values())):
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
    return _SCALARS.issuperset(map(type, args)) and (not kwargs or _SCALARS.issuperset(map(type, kwargs.values())))


def _holds_only_unshared_data(*roots: Any) -> bool:
    """Return whether ``roots`` hold only scalars, and lists and dicts that nothing else refers to, as literals do."""
    unvisited = [*roots]
    while unvisited:
        parent = unvisited.pop()
        if type(parent) is dict and not _SCALARS.issuperset(map(type, parent)):
            return False
        if _SCALARS.issuperset(map(type, parent.values() if type(parent) is dict else parent)):
            continue
        for place in parent if type(parent) is dict else range(len(parent)):
            if (kind := type(parent[place])) not in _SCALARS:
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
        fresh = {id(obj): obj for obj in level if type(obj) not in _SCALARS and id(obj) not in seen}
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
        if id(value) not in self.kept:
            if not self._owners.outlives(value):
                return False
            self.kept.add(id(value))
        return True

    def given(self, value: Any) -> Any:
        """Copy an argument."""
        if type(value) in _SCALARS or issubclass(type(value), _IMMUTABLE_TYPES) or self._is_shared(value):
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
                error_message(
                    "step-asyncio-object",
                    "a step cannot use the workflow's asyncio object ({kind}), because the step's changes to the "
                    "object would be lost when the run is replayed; return a value from the step, and update the "
                    "object in the workflow",
                    kind=type(value).__name__,
                )
            )
        raise ConfigError(
            error_message(
                "step-iterator",
                "a step cannot consume the workflow's iterator ({kind}), because the iterator's position would be lost "
                "when the run is replayed; pass a list to the step, or create the iterator in the step",
                kind=type(value).__name__,
            )
        )

    def whole(self, value: Any) -> Any:
        """Copy a value, or return the value itself if copying fails."""
        found, known = self._tables.find(value), self._known
        if found and known.keys().isdisjoint(found.keys()):
            known.update(found)
            return found[id(value)][1]
        self._nested_stateful.clear()
        self._aliased.clear()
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
        if kind in _SCALARS:
            return value
        if kind is list or (kind is dict and _SCALARS.issuperset(map(type, value))):
            return self._copy_plain(value, pure)
        known = self._known
        if id(value) in known:
            self._aliased.add(id(value))
            return known[id(value)][1]
        if isinstance(value, _IMMUTABLE_TYPES) or self._is_shared(value) or _has_finalizer(kind):
            return value
        if _is_array_like(kind):
            copies = self._tables.find(value) or {id(value): (value, copy.deepcopy(value))}
            if type(size := getattr(value, "size", 0)) is int and size >= LARGE_ITEMS:
                self._tables.keep(value, copies)
            known.update(copies)
            return known[id(value)][1]
        if kind in (set, dict) and len(value) >= LARGE_ITEMS and (clone := self._tables.flat_copy(value)) is not None:
            known[id(value)] = value, clone
            return clone
        if isinstance(value, dict):
            return self._copy_dict(value, pure)
        if isinstance(value, list | deque):
            return self._copy_sequence(value, pure)
        if isinstance(value, set | bytearray) or kind in _SHALLOW_COPYABLE:
            return self._copy_set_or_buffer(value, pure)
        if isinstance(value, tuple):
            return self._copy_tuple(value, pure)
        return self._copy_other(value, pure)

    def _copy_plain(self, value: Any, pure: bool) -> Any:
        """Copy a list or dict. Most arguments are nested lists and dicts, so one loop handles them all."""
        known, kept, outlives = self._known, self.kept, self._owners.container_outlives
        root = [value]
        #: Shallow copies, whose items are still the originals.
        unfinished: list[Any] = [root]
        while unfinished:
            parent = unfinished.pop()
            for place, item in parent.items() if type(parent) is dict else enumerate(parent):
                if (kind := type(item)) in _SCALARS:
                    continue
                if kind is not list and (kind is not dict or not _SCALARS.issuperset(map(type, item))):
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
        scalars, references, unshared = _SCALARS, sys.getrefcount, _ONE_HOLDER + 1
        unfinished: list[Any] = [clone]
        while unfinished:
            parent, scalar_keys = unfinished.pop(), True
            # Do not put the item in a variable before its references are counted.
            for place in parent if type(parent) is dict else range(len(parent)):
                if type(place) is not str and type(place) not in scalars:
                    scalar_keys = False
                if (kind := type(parent[place])) is str or kind in scalars:
                    continue
                if (
                    (kind is dict or kind is list)
                    and references(parent[place]) == unshared
                    and len(item := parent[place]) < LARGE_ITEMS
                ):
                    parent[place] = item = item.copy()
                    unfinished.append(item)
                else:
                    parent[place] = self._copy(parent[place], pure)
            if not scalar_keys:
                pairs = [(self._copy(key, pure), item) for key, item in parent.items()]
                parent.clear()
                parent.update(pairs)

    def _copy_dict(self, value: Any, pure: bool) -> Any:
        clone = copy.copy(value)
        self._known[id(value)] = value, clone
        if not _SCALARS.issuperset(map(type, value)):
            # Keys may be hashed by identity, so they must be the same copies that the step looks up.
            clone.clear()
            clone.update((self._copy(key, pure), self._copy(item, pure)) for key, item in value.items())
        elif not _SCALARS.issuperset(map(type, dict.values(value))):
            # Bypass the methods of a subclass. Those of a MultiValueDict return only a key's last value.
            for key, item in dict.items(value):
                dict.__setitem__(clone, key, self._copy(item, pure))
        return self._with_attributes(value, clone, pure)

    def _copy_sequence(self, value: Any, pure: bool) -> Any:
        clone = copy.copy(value)
        self._known[id(value)] = value, clone
        if not _SCALARS.issuperset(map(type, value)):
            for index, item in enumerate(value):
                clone[index] = self._copy(item, pure)
        return self._with_attributes(value, clone, pure)

    def _copy_set_or_buffer(self, value: Any, pure: bool) -> Any:
        kind = type(value)
        clone: Any
        reseed = kind is Random and self._seed and self._owners.share(value)
        if isinstance(value, set) and kind is not set and not _is_third_party(kind):
            # `copy.copy` would pass the items to the subclass's constructor, which may take other arguments.
            set.update(clone := set.__new__(kind), value)
        else:
            clone = Random(f"{self._seed} {value.getstate()}") if reseed else copy.copy(value)
        self._known[id(value)] = value, clone
        if not isinstance(value, set | Random):
            self.buffers.add(id(value))
        if isinstance(value, set) and not _SCALARS.issuperset(map(type, value)):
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

    def _copy_other(self, value: Any, pure: bool) -> Any:
        """Copy an object or function. Return anything else as it is, and note it if it is stateful."""
        kind = type(value)
        if _is_attribute_only(kind):
            return self._copy_object(value, pure)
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
        if type(value).__module__ != "builtins" and not _is_third_party(type(value)):
            for name in _attributes(value):
                object.__setattr__(clone, name, self._copy(getattr(value, name), pure))
        return clone

    def _copy_object(self, value: Any, pure: bool) -> Any:
        """Copy an object by its attributes, unless other code may depend on its identity."""
        if not pure and _has_outside_references(value):
            if not self._is_pure(value):
                self._known[id(value)] = value, value
                return value
            pure = True
        # Copy only after the check, so that no copy is created and then discarded.
        clone = copy.copy(value)
        self._known[id(value)] = value, clone
        for name in [*_attributes(value)]:
            object.__setattr__(clone, name, self._copy(getattr(value, name), pure))
        return clone

    def _is_pure(self, value: Any) -> bool:
        """Return whether ``value`` contains only data and shared objects, at every depth."""
        seen, parts = set[int](), [value]
        while parts:
            part = parts.pop()
            kind = type(part)
            if kind in _SCALARS or id(part) in seen or isinstance(part, _IMMUTABLE_TYPES) or self._is_shared(part):
                continue
            seen.add(id(part))
            if _has_finalizer(kind):
                return False
            if isinstance(part, dict):
                parts += [*part, *part.values()]
            elif isinstance(part, list | deque | tuple | set):
                parts += part
            elif isinstance(part, bytearray) or kind in _SHALLOW_COPYABLE:
                continue
            elif _is_attribute_only(kind):
                parts += [getattr(part, name) for name in _attributes(part)]
            else:
                return False
        return True


def content_of(cell: CellType) -> Any:
    """Return a cell's value, or the cell itself if it is empty."""
    try:
        return cell.cell_contents
    except ValueError:
        return cell


def _has_finalizer(kind: type) -> bool:
    """Return whether the class defines ``__del__``, which a copy would run a second time."""
    return isinstance(getattr(kind, "__del__", None), FunctionType)


def _is_array_like(kind: type) -> bool:
    """Return whether the class keeps its data outside its attributes, as numpy, pandas and XML elements do.

    Memory-mapped arrays and array scalars do not count.
    """
    if kind in _COLLECTIONS or not hasattr(kind, "__deepcopy__") or not hasattr(kind, "__len__"):
        return False
    return (hasattr(kind, "__array__") and kind.__name__ != "memmap") or hasattr(kind, "iterfind")


def _equal(value: Any, other: Any) -> bool:
    """Compare two values, including arrays and data frames, whose ``==`` is element-wise. May raise anything."""
    if not _is_array_like(type(value)):
        return bool(value == other)
    if hasattr(value, "equals"):
        return bool(value.equals(other))
    return bool((value.shape, value.dtype, value.tobytes()) == (other.shape, other.dtype, other.tobytes()))


def is_record(kind: type) -> bool:
    """Return whether the class is a dataclass or a Pydantic model."""
    return dataclasses.is_dataclass(kind) or hasattr(kind, "__pydantic_serializer__")


def _is_attribute_only(kind: type) -> bool:
    """Return whether an instance's whole state is in its attributes."""
    return is_record(kind) or _is_plain_class(kind)


def _is_plain_class(kind: type) -> bool:
    """Return whether the class is pure Python and has no standard library base, such as a lock, queue or file."""
    if kind in _ATTRIBUTE_ONLY:
        return True
    # A base without attributes, such as ABC or Generic, does not count.
    layouts = [base for base in kind.__mro__[:-1] if base.__dictoffset__ or base.__basicsize__ > object.__basicsize__]
    bases = [base for base in layouts if base not in _ATTRIBUTE_ONLY]
    packages = {base.__module__.partition(".")[0] for base in bases}
    if not bases or packages & _STDLIB or packages & {"builtins", "streammesh"}:
        return False
    return kind.__dictoffset__ != 0 or all("__slots__" in vars(base) for base in bases)


def _attributes(value: Any) -> Iterator[str]:
    """Yield the names of an object's attributes, from its ``__dict__`` and its slots."""
    yield from getattr(value, "__dict__", ())
    for kind in type(value).__mro__[:-1]:
        slots = vars(kind).get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            hidden = name.startswith("__") and not name.endswith("__")
            name = f"_{kind.__name__.lstrip('_')}{name}" if hidden else name
            if name not in ("__dict__", "__weakref__") and hasattr(value, name):
                yield name


def _has_outside_references(value: Any) -> bool:
    """Return whether other code may refer to the object.

    A library's client is known to its threads and connections. An ORM's state has a weak reference to its row.
    """
    if _is_third_party(type(value)):
        return True
    return getweakrefcount(value) > 0 and any(
        _is_third_party(type(getattr(value, name))) for name in _attributes(value)
    )


def _is_third_party(kind: type) -> bool:
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return "site-packages" in file or "dist-packages" in file or _is_recorded(file, kind.__module__)


@lru_cache(4096)
def _is_recorded(file: str, module: str) -> bool:
    """Return whether a module's ``file`` was installed outside site-packages, as by ``pip install --target``."""
    with suppress(AttributeError, IndexError, OSError, ValueError):
        path = Path(file)
        root = path.parents[module.count(".") + (path.stem == "__init__")]
        return path.relative_to(root).as_posix() in _recorded_in(root)
    return False


@lru_cache(64)
def _recorded_in(folder: Path) -> frozenset[str]:
    texts = (record.read_text(errors="replace") for record in folder.glob("*.dist-info/RECORD"))
    return frozenset(line.partition(",")[0] for text in texts for line in text.splitlines())
