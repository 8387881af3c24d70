"""Copies what a step's function gets and uses of the run, so that its changes do not reach the workflow.

A replay has the result of a step, but not the changes that its function made. Objects that outlive the run are not
copied: they are there for all runs, and the function may compare them with `is`.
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

_Value = TypeVar("_Value")

#: Types whose values cannot be changed.
_FIXED = frozenset((type(None), bool, int, float, str, bytes))
_VALUES = (str, int, float, bytes, frozenset, date, time, timedelta, Decimal, UUID, PurePath, Enum)
#: Types of the standard library: those that `copy.copy` copies whole, and those that consist of their attributes.
_WHOLE, _OPEN = (
    frozenset((Random, array, StringIO, BytesIO)),
    frozenset((SimpleNamespace, ChainMap, UserDict, UserList)),
)
#: The modules of the standard library whose objects may have locks or files; those of the others are attributes alone.
#: The locks of anyio are attributes alone, and a copy would lock nothing.
_STDLIB = sys.stdlib_module_names - {"argparse", "configparser", "email"} | {"anyio"}
#: A collection in which so many objects are copied is a table; and so many tables are remembered for a run.
LARGE, TABLES = 1_000, 8
#: So many texts and numbers of large collections are copied for the steps of a run before they share these, too.
COPIED = 1_000_000
_COLLECTIONS = frozenset((dict, list, tuple, set, deque))
_CACHED = type(lru_cache(len))
_FUNCTIONS = (FunctionType, MethodType, BuiltinMethodType, MethodWrapperType, partial, _CACHED)
_WAITED = (asyncio.Event, asyncio.Queue, asyncio.Future)
_ONCE = (*_WAITED, Iterator)
#: From Python 3.14 on annotations are evaluated when they are read, which may raise an error.
_ANNOTATIONS = "__annotate__" if sys.version_info >= (3, 14) else "__annotations__"
#: The modules whose iterators give each item once. Files and cursors of databases are iterators, too, but not these.
_MAKERS = frozenset(("builtins", "itertools"))
#: So many objects are looked at for one that holds a buffer; and the types that lead to all of a run or program.
WALKED = 10_000
_CODE = (type, ModuleType, FrameType, TracebackType, CoroutineType, asyncio.Future, asyncio.AbstractEventLoop)


class Owners(Protocol):
    """The run that calls a step, as the one who knows whose an object is."""

    def outlives(self, value: object) -> bool:
        """Whether ``value`` is there for other runs, too."""

    def share(self, value: object) -> bool:
        """Whether the run comes to ``value`` by another way than through the step."""


class Tables:
    """Copies of large collections. Steps share one as long as neither the workflow nor a step changes it: with a copy
    for each, a run that begins a step for each row of a table would hold up its agent."""

    def __init__(self) -> None:
        #: By the id of a collection: it and its copy, and all that was copied with it, as in `_Copies`.
        self._found: dict[int, dict[int, tuple[Any, Any]]] = {}
        self._copied = 0

    def flat_copy(self, value: Any) -> Any:
        """A copy of a large list, set or dict that holds texts and numbers alone; None for any other."""
        if found := self.find(value):
            return found[id(value)][1] if len(found) == 1 else None
        if not _FIXED.issuperset(map(type, chain(value, value.values()) if type(value) is dict else value)):
            return None
        made = value.copy()
        self._copied += len(value)
        if self._copied > COPIED:
            self.keep(value, {id(value): (value, made)})
        return made

    def find(self, value: Any) -> dict[int, tuple[Any, Any]]:
        """All that was copied with ``value``, where that is still as it was; else nothing."""
        copies = self._found.get(id(value), {})
        # Two numbers may be equal and of two types: nobody changes that alone, in one row of thousands.
        with suppress(Exception):
            if copies and _equal(copies[id(value)][1], value):
                return copies
        self._found.pop(id(value), None)
        return {}

    def keep(self, value: Any, copies: dict[int, tuple[Any, Any]]) -> None:
        """Remember all that was copied with ``value``, if it is plain data."""
        kinds = {type(one) for one, _ in copies.values()}
        if _copies_itself(type(value)) or all(kind in _COLLECTIONS or is_record(kind) for kind in kinds):
            if len(self._found) == TABLES and id(value) not in self._found:
                del self._found[next(iter(self._found))]
            self._found[id(value)] = copies


class _Attempt:
    """The owner of what the attempts of a step share: all of that is a copy, but for what the first copying kept."""

    def outlives(self, value: object) -> bool:
        return False

    def share(self, value: object) -> bool:
        # Nobody can copy these; of an iterator, a second attempt would get what the first one has left.
        return not isinstance(value, _WAITED) and (not isinstance(value, Iterator) or type(value).__module__ in _MAKERS)


def copied(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    kept: frozenset[int] = frozenset(),
    tables: Tables | None = None,
) -> tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]:
    """The call that `detached` has returned, copied for one more attempt: none sees the changes of an earlier one. The
    objects whose ids are in ``kept`` are passed as they are."""
    return detached(function, args, kwargs, _Attempt, kept=kept, tables=tables)[:3]


def snapshot(value: _Value) -> _Value:
    """A copy of ``value`` for later use, as far as one can be made."""
    if type(value) is dict and _FIXED.issuperset(map(type, cast(Any, value).values())):
        return copy.copy(value)
    copies = _Copies(_Attempt, "", (), Tables())
    made = copies.whole(value)
    if torn := _still_held(copies.buffers, made):
        made = _Copies(_Attempt, "", torn, Tables()).whole(value)
    return cast(_Value, made)


def as_drawn(items: Iterable[_Value]) -> Iterable[_Value]:
    """Each item as it is when it comes, for a reader that reads ahead: a generator may fill one list many times."""
    return items if isinstance(items, list | tuple) else map(snapshot, items)


def detached(
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    owners: Callable[[], Owners],
    place: str = "",
    kept: frozenset[int] = frozenset(),
    tables: Tables | None = None,
) -> tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], frozenset[int]]:
    """``function`` and its arguments without a way back into the run. Copies take the place of the arguments, of the
    object whose method it is, of the arguments that a partial has, and of the run's variables that it uses: at every
    depth of lists, dicts, sets and other collections, dataclasses, pydantic models and instances of plain classes. A
    copy of an object that holds a lock or a client has the same lock or client.

    An object that outlives the run is passed as it is, and so are those whose ids are in ``kept``; the last item has
    the ids of all of them. A random generator of the run goes on, in the copy, with numbers for this ``place``: else
    each step would get the same.

    Large collections may have been copied for an earlier call, and are then in ``tables``.

    Raises ConfigError where it gets or uses an event, queue, future or iterator of the run.
    """
    fixed = _FIXED.issuperset(map(type, args)) and _FIXED.issuperset(map(type, kwargs.values()))
    alone = type(function) is FunctionType and not (
        function.__closure__ or function.__defaults__ or function.__kwdefaults__
    )
    if fixed and alone:
        return function, args, dict(kwargs), frozenset()
    copies = _Copies(owners, place, kept, tables or Tables())
    made = function if alone else copies.detached(function)
    given = args if fixed else tuple(map(copies.given, args))
    named = dict(kwargs) if fixed else {name: copies.given(one) for name, one in kwargs.items()}
    if torn := _still_held(copies.buffers, [made, given, named]):
        return detached(function, args, kwargs, owners, place, kept | torn, tables)
    return made, given, named, frozenset(copies.kept)


def _still_held(buffers: set[int], made: object) -> set[int]:
    """Those of the copied ``buffers``, by their ids, to which the copy ``made`` still leads: a part that cannot be
    copied writes there, as a `csv.writer` or a ZipFile does. So they have to stay with it."""
    seen: set[int] = set()
    level = [made] if buffers else []
    while level and len(seen) < WALKED:
        fresh = {id(one): one for one in level if type(one) not in _FIXED and id(one) not in seen}
        seen.update(fresh)
        inner = (one for one in islice(fresh.values(), WALKED) if not _leads_everywhere(type(one)))
        # Each function refers to the variables of its module.
        level = gc.get_referents(*(one for one in inner if type(one) is not dict or "__builtins__" not in one))
    return buffers & seen


def _leads_everywhere(kind: type) -> bool:
    return issubclass(kind, _CODE) or str(kind.__module__).startswith("streammesh.")


class _Copies:
    """The copies for one call of a step: one object in several places gets one copy."""

    def __init__(self, find_owners: Callable[[], Owners], place: str, kept: Iterable[int], tables: Tables) -> None:
        self._find_owners = find_owners
        self._place = place
        #: The ids of objects that are passed as they are.
        self.kept = {*kept}
        #: The ids of the buffers, such as a StringIO, of which there are copies.
        self.buffers: set[int] = set()
        #: By the id of an object: the object (kept, so that no other gets its id) and its copy.
        self._known: dict[int, tuple[Any, Any]] = {}
        self._tables = tables
        #: The ids of objects that were found in several places of the value that is being copied.
        self._met: set[int] = set()
        #: Events, queues and iterators that were found inside of the value that is being copied.
        self._within: list[Any] = []

    @cached_property
    def _owners(self) -> Owners:
        return self._find_owners()

    def _stays(self, value: Any) -> bool:
        """Whether ``value`` is passed as it is, whatever it is."""
        if id(value) not in self.kept:
            if not self._owners.outlives(value):
                return False
            self.kept.add(id(value))
        return True

    def given(self, value: Any) -> Any:
        """A copy of an argument."""
        if type(value) in _FIXED or issubclass(type(value), _VALUES) or self._stays(value):
            return value
        if isinstance(value, _FUNCTIONS):
            return self.detached(value)
        # A MagicMock, which stands for a client, can do all that an iterator can.
        if isinstance(value, _ONCE) and type(value).__module__ != "unittest.mock":
            return self._apart(value) if self._owners.share(value) else self.whole(value)
        made = self.whole(value)
        for one in self._within:
            if self._owners.share(one):
                self._refuse(one)
        return made

    def detached(self, function: Any) -> Any:
        """The function with copies of what it uses."""
        if id(function) in self._known:
            return self._known[id(function)][1]
        if self._stays(function):
            return function
        if isinstance(function, partial):
            args, kwargs = map(self.given, function.args), function.keywords.items()
            return partial(self.detached(function.func), *args, **{name: self.given(one) for name, one in kwargs})
        if isinstance(function, FunctionType):
            return self._with_copies(function)
        if isinstance(function, _CACHED):
            inner = self.detached(function.__wrapped__)
            # Without the results that it keeps: after a crash it has none.
            return function if inner is function.__wrapped__ else lru_cache(**function.cache_parameters())(inner)
        owner = getattr(function, "__self__", function)
        if owner is None or isinstance(owner, type | ModuleType):
            return function
        made = self.given(owner)
        if made is owner or owner is function:
            return made if owner is function else function
        if isinstance(function, MethodType):
            return MethodType(self.detached(function.__func__), made)
        return getattr(made, function.__name__)

    def _with_copies(self, function: FunctionType) -> FunctionType:
        """The same function with variables and defaults of its own."""
        code, known = function.__code__, self._known
        if "<locals>" not in code.co_qualname:
            # It is a module's or a class's.
            return function
        cells = [cell for cell in function.__closure__ or () if id(cell) not in known and not self._stays(cell)]
        known.update({id(cell): (cell, CellType()) for cell in cells})
        closure = [known.get(id(cell), (cell, cell))[1] for cell in function.__closure__ or ()]
        other = FunctionType(code, function.__globals__, function.__name__, None, tuple(closure))
        # It may be among its own variables.
        known[id(function)] = function, other
        for cell in cells:
            # One that is empty stays so.
            if (content := content_of(cell)) is not cell:
                known[id(cell)][1].cell_contents = self.given(content)
        other.__defaults__ = function.__defaults__ and tuple(map(self.given, function.__defaults__))
        named = function.__kwdefaults__
        other.__kwdefaults__ = named and {name: self.given(one) for name, one in named.items()}
        other.__dict__.update({name: self.given(one) for name, one in vars(function).items()})
        for name in ("__module__", "__qualname__", "__doc__", _ANNOTATIONS):
            setattr(other, name, getattr(function, name))
        return other

    def _apart(self, value: Any) -> Any:
        """A copy of something that the run knows as well."""
        if isinstance(value, _WAITED):
            self._refuse(value)
        made = self.whole(value)
        if made is value and isinstance(value, Iterator):
            self._refuse(value)
        if self._within:
            self._refuse(self._within[0])
        return made

    @staticmethod
    def _refuse(value: Any) -> NoReturn:
        if isinstance(value, _WAITED):
            raise ConfigError(
                f"a step uses an asyncio object of the workflow ({type(value).__name__}), and a replay, which does not "
                "run the step, would not see what it does with it: let the step return a value, and go on from that in "
                "the workflow"
            )
        raise ConfigError(
            f"a step uses up an iterator of the workflow ({type(value).__name__}), and a replay, which does not "
            "run the step, would begin it anew: give the step a list, or let it make the iterator"
        )

    def whole(self, value: Any) -> Any:
        """A copy of a value; the value itself where none can be made."""
        found, known = self._tables.find(value), self._known
        if found and known.keys().isdisjoint(found.keys()):
            known.update(found)
            return found[id(value)][1]
        self._within.clear()
        self._met.clear()
        before, kept = len(known), len(self.kept)
        try:
            made = self._copy(value, False)
        except ConfigError:
            raise
        except Exception:
            # The user's class raised an error, or the value is too deep: nobody gets the copies of its parts.
            while len(known) > before:
                known.popitem()
            return value
        if len(known) - before >= LARGE and len(self.kept) == kept and not self._within:
            copies = dict(islice(known.items(), before, None))
            # Else it has something in common with what only this call has.
            if self._met <= copies.keys():
                self._tables.keep(value, copies)
        return made

    def _copy(self, value: Any, pure: bool) -> Any:
        """A copy of ``value``; ``pure``: it is known to consist of values."""
        kind = type(value)
        if kind in _FIXED:
            return value
        known = self._known
        if id(value) in known:
            self._met.add(id(value))
            return known[id(value)][1]
        if isinstance(value, _VALUES) or self._stays(value) or _ends(kind):
            return value
        if _copies_itself(kind):
            copies = self._tables.find(value) or {id(value): (value, copy.deepcopy(value))}
            if type(size := getattr(value, "size", 0)) is int and size >= LARGE:
                self._tables.keep(value, copies)
            known.update(copies)
            return known[id(value)][1]
        if kind in (list, set, dict) and len(value) >= LARGE and (made := self._tables.flat_copy(value)) is not None:
            known[id(value)] = value, made
            return made
        return self._copy_parts(value, pure)

    def _copy_parts(self, value: Any, pure: bool) -> Any:
        """A copy of a collection, record or function that was not met before, part by part."""
        kind, known = type(value), self._known
        made: Any
        if isinstance(value, dict):
            made = copy.copy(value)
            known[id(value)] = value, made
            if not _FIXED.issuperset(map(type, value)):
                # Plain objects are found by their identity: the keys are copies, like the objects that look for them.
                made.clear()
                made.update((self._copy(key, pure), self._copy(item, pure)) for key, item in value.items())
            elif not _FIXED.issuperset(map(type, dict.values(value))):
                # Not by the methods of a subclass: those of a MultiValueDict know the last value of a key alone.
                for key, item in dict.items(value):
                    dict.__setitem__(made, key, self._copy(item, pure))
            return self._with_attributes(value, made, pure)
        if isinstance(value, list | deque):
            made = copy.copy(value)
            known[id(value)] = value, made
            if not _FIXED.issuperset(map(type, value)):
                for place, item in enumerate(value):
                    made[place] = self._copy(item, pure)
            return self._with_attributes(value, made, pure)
        if isinstance(value, set | bytearray) or kind in _WHOLE:
            drawn = kind is Random and self._place and self._owners.share(value)
            if isinstance(value, set) and kind is not set and not _installed(kind):
                # `copy.copy` would call its class with a list.
                set.update(made := set.__new__(kind), value)
            else:
                made = Random(f"{self._place} {value.getstate()}") if drawn else copy.copy(value)
            known[id(value)] = value, made
            if not isinstance(value, set | Random):
                self.buffers.add(id(value))
            if isinstance(value, set) and not _FIXED.issuperset(map(type, value)):
                made.clear()
                made.update(self._copy(item, pure) for item in value)
            return self._with_attributes(value, made, pure)
        if isinstance(value, tuple):
            items = [self._copy(item, pure) for item in value]
            if all(map(lambda one, other: one is other, items, value)):
                return value
            made = getattr(kind, "_make", kind)(items)
            known[id(value)] = value, made
            return made
        if _consists(kind):
            return self._record(value, pure)
        if isinstance(value, _FUNCTIONS):
            # Such as a lambda in a dict of the workflow.
            within, self._within = self._within, []
            known[id(value)] = value, (made := self.detached(value))
            self._within = within
            return made
        if isinstance(value, _WAITED) or (isinstance(value, Iterator) and kind.__module__ in _MAKERS):
            self._within.append(value)
        return value

    def _with_attributes(self, value: Any, made: Any, pure: bool) -> Any:
        """``made``, the copy of a collection, with copies of the attributes that a class of the user's own adds."""
        if type(value).__module__ != "builtins" and not _installed(type(value)):
            for name in _attributes(value):
                object.__setattr__(made, name, self._copy(getattr(value, name), pure))
        return made

    def _record(self, value: Any, pure: bool) -> Any:
        """A copy of an object that consists of its attributes; ``value`` itself where others may know it."""
        if not pure and _identified(value):
            if not self._is_pure(value):
                self._known[id(value)] = value, value
                return value
            pure = True
        # Only now: whatever is copied is also used.
        made = copy.copy(value)
        self._known[id(value)] = value, made
        for name in [*_attributes(value)]:
            object.__setattr__(made, name, self._copy(getattr(value, name), pure))
        return made

    def _is_pure(self, value: Any) -> bool:
        """Whether ``value`` consists of values, at every depth, and of objects that are passed as they are."""
        seen, parts = set[int](), [value]
        while parts:
            one = parts.pop()
            kind = type(one)
            if kind in _FIXED or id(one) in seen or isinstance(one, _VALUES) or self._stays(one):
                continue
            seen.add(id(one))
            if _ends(kind):
                return False
            if isinstance(one, dict):
                parts += [*one, *one.values()]
            elif isinstance(one, list | deque | tuple | set):
                parts += one
            elif isinstance(one, bytearray) or kind in _WHOLE:
                continue
            elif _consists(kind):
                parts += [getattr(one, name) for name in _attributes(one)]
            else:
                return False
        return True


def content_of(cell: CellType) -> Any:
    """The value of the variable; the cell itself where there is none yet."""
    try:
        return cell.cell_contents
    except ValueError:
        return cell


def _ends(kind: type) -> bool:
    """Whether its instances do something at their end: a copy would let it happen twice."""
    return isinstance(getattr(kind, "__del__", None), FunctionType)


def _copies_itself(kind: type) -> bool:
    """Whether it is an array or table, as of numpy and pandas, or an XML element: data that is not in attributes. An
    array that stands for a file is none, nor is a single number."""
    if kind in _COLLECTIONS or not hasattr(kind, "__deepcopy__") or not hasattr(kind, "__len__"):
        return False
    return (hasattr(kind, "__array__") and kind.__name__ != "memmap") or hasattr(kind, "iterfind")


def _equal(one: Any, other: Any) -> bool:
    """Also for arrays and tables, whose ``==`` answers item by item. May raise anything."""
    if not _copies_itself(type(one)):
        return bool(one == other)
    if hasattr(one, "equals"):
        return bool(one.equals(other))
    return bool((one.shape, one.dtype, one.tobytes()) == (other.shape, other.dtype, other.tobytes()))


def is_record(kind: type) -> bool:
    """Whether it is a dataclass or a pydantic model."""
    return dataclasses.is_dataclass(kind) or hasattr(kind, "__pydantic_serializer__")


def _consists(kind: type) -> bool:
    """Whether its instances consist of their attributes."""
    return is_record(kind) or _plain(kind)


def _plain(kind: type) -> bool:
    """Whether its instances consist of their attributes alone:
    no locks, queues or files of the standard library, and nothing made in C."""
    if kind in _OPEN:
        return True
    # A base without attributes, such as ABC or Generic, does not count.
    layouts = [one for one in kind.__mro__[:-1] if one.__dictoffset__ or one.__basicsize__ > object.__basicsize__]
    bases = [one for one in layouts if one not in _OPEN]
    homes = {one.__module__.partition(".")[0] for one in bases}
    if not bases or homes & _STDLIB or homes & {"builtins", "streammesh"}:
        return False
    return kind.__dictoffset__ != 0 or all("__slots__" in vars(one) for one in bases)


def _attributes(value: Any) -> Iterator[str]:
    """The names of the attributes that it has, in its ``__dict__`` and in slots."""
    yield from getattr(value, "__dict__", ())
    for kind in type(value).__mro__[:-1]:
        slots = vars(kind).get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            hidden = name.startswith("__") and not name.endswith("__")
            name = f"_{kind.__name__.lstrip('_')}{name}" if hidden else name
            if name not in ("__dict__", "__weakref__") and hasattr(value, name):
                yield name


def _identified(value: Any) -> bool:
    """Whether others may know the object: a client of an installed package has threads and connections that do, and to
    a row of a database leads a weak reference from the state that such a package keeps in it."""
    if _installed(type(value)):
        return True
    return getweakrefcount(value) > 0 and any(_installed(type(getattr(value, name))) for name in _attributes(value))


def _installed(kind: type) -> bool:
    home = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return "site-packages" in home or "dist-packages" in home or _is_recorded(home, kind.__module__)


@lru_cache(4096)
def _is_recorded(file: str, module: str) -> bool:
    """Whether an installer has put the ``file`` of a module into a folder of another name, as ``pip --target`` does."""
    with suppress(AttributeError, IndexError, OSError, ValueError):
        path = Path(file)
        root = path.parents[module.count(".") + (path.stem == "__init__")]
        return path.relative_to(root).as_posix() in _recorded_in(root)
    return False


@lru_cache(64)
def _recorded_in(folder: Path) -> frozenset[str]:
    texts = (one.read_text(errors="replace") for one in folder.glob("*.dist-info/RECORD"))
    return frozenset(line.partition(",")[0] for text in texts for line in text.splitlines())
