"""Classifies the types of user objects as values, data or resources, for copies, digests, tracked state and sagas.

The table in docs/workflows/determinism.md states the rule. Each class is examined once.
"""

from __future__ import annotations

import dataclasses
import sys
from array import array
from collections import ChainMap, Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from io import BytesIO, StringIO
from pathlib import PurePath
from random import Random
from types import FunctionType, ModuleType, NoneType, SimpleNamespace
from typing import Any, Literal, TypeVar, cast
from uuid import UUID
from weakref import ReferenceType

from streammesh.errors import ConfigError
from streammesh.runtime.distributions import distributions_of, is_python, is_standard
from streammesh.serialization import codec
from streammesh.serialization.pydantic_models import fields_of

SCALARS = frozenset((NoneType, bool, int, float, str, bytes))
#: The base classes of all values, and the exact types that fast paths test for.
VALUE_TYPES = (str, int, float, bytes, frozenset, date, time, timedelta, Decimal, UUID, PurePath, Enum, NoneType)
COMMON_VALUES = SCALARS | {date, datetime, time, timedelta, Decimal, UUID}
#: The mutable collections that a replay can create.
COLLECTIONS = (list, deque, set, dict, defaultdict, OrderedDict, Counter)
#: Standard library types that `copy.copy` copies completely, and those whose whole state is in their attributes.
BUFFERS = frozenset((Random, array, StringIO, BytesIO))
_NAMESPACES = frozenset((SimpleNamespace, ChainMap, UserDict, UserList))
#: Packages whose objects may hold locks or files. A copy of an anyio lock would succeed, but would lock nothing.
_RESOURCE_PACKAGES = sys.stdlib_module_names - {"argparse", "configparser", "email"} | {"anyio", "streammesh"}
#: These classes are named, so that nothing has to be imported.
DJANGO_STATE = "django.db.models.base.ModelState"
DJANGO_MODELS = ("django.db.models.base.Model", DJANGO_STATE)
_SECRETS = ("starlette.datastructures.Secret",)
#: With one of these methods, a class says that its attributes are not its state.
_COPY_HOOKS = frozenset(("__getstate__", "__setstate__", "__reduce__", "__reduce_ex__", "__copy__", "__deepcopy__"))
_EXIT_METHODS = frozenset(("__exit__", "__aexit__"))
_CLOSE_METHODS = _EXIT_METHODS | {"close", "aclose", "connect", "disconnect", "dispose", "acquire"}

Kind = Literal["value", "data", "resource"]
_Function = TypeVar("_Function", bound=Callable[..., Any])

_declared: dict[type, Kind] = {}
_workflow_modules: set[str] = set()


@dataclasses.dataclass(frozen=True, slots=True)
class ClassFacts:
    """How the instances of a class are handled."""

    kind: Kind
    #: The kind that `treat_as` has given it.
    declared: Kind | None = None
    #: It defines ``__del__``, which a copy would run a second time, or is declared a resource.
    forbids_copies: bool = False
    #: Its whole state is in its attributes, or outside them, as in numpy, pandas and XML elements.
    is_attribute_only: bool = False
    is_array_like: bool = False
    #: Changes to every instance are journaled.
    is_tracked: bool = False
    #: A replay can create instances.
    is_restorable: bool = False
    #: Its attributes could be journaled. If it is a library's, they may still hold credentials.
    is_simple: bool = False
    #: It can be opened or closed. If an instance is not data, its changes are routine and need no warning.
    is_closable: bool = False
    #: It is not code, a constant or one of streammesh's own objects.
    is_mutable: bool = False


def per_class(function: _Function) -> _Function:
    """Cache a function of a class, and keep its signature. mypy does not accept a class as an `lru_cache` key."""
    return cast(_Function, lru_cache(1024)(function))


def treat_as(cls: type, kind: Literal["data", "resource"]) -> None:
    """Declare how workflows handle the instances of a class and its subclasses. Call it when your module is imported.

    - ``"data"``: a step gets a copy, and a tool's changes are journaled, even if the object holds a client or lock.
    - ``"resource"``: a step gets the object itself, and a tool's changes are neither journaled nor reported.

    A new declaration can change the idempotency keys of steps that receive such an object.
    Raises ConfigError if the class cannot have that kind.
    """
    if not isinstance(cast(object, cls), type) or kind not in ("data", "resource"):
        raise ConfigError(
            f'treat_as takes a class and "data" or "resource", but got a {type(cls).__name__} and {kind!r:.40}'
        )
    if cls.__module__ == "builtins" or issubclass(cls, (*VALUE_TYPES, tuple)):
        raise ConfigError(f"treat_as: {cls.__qualname__} is built in or immutable; wrap it in a dataclass")
    if kind == "data" and (_has_finalizer(cls) or not (_is_attribute_only(cls) or issubclass(cls, COLLECTIONS))):
        raise ConfigError(
            f"treat_as: {cls.__qualname__} cannot be data, because it has __del__ or keeps state outside its "
            "attributes; keep its values in a dataclass, and build the object from them"
        )
    _declared[cls] = kind
    cast(Any, facts_of).cache_clear()


def add_workflow_module(module: str) -> None:
    """Count the distribution of a module that defines a workflow as part of the application."""
    if module not in _workflow_modules:
        _workflow_modules.add(module)
        cast(Any, facts_of).cache_clear()


@per_class
def facts_of(cls: type) -> ClassFacts:
    """Classify a class."""
    if issubclass(cls, VALUE_TYPES):
        return ClassFacts("value")
    if (declared := _declared_kind(cls)) == "resource":
        return ClassFacts("resource", declared, forbids_copies=True, is_closable=True)
    methods = {name for base in cls.__mro__[:-1] for name, method in [*vars(base).items()] if method is not None}
    finalizer, attribute_only, array_like = _has_finalizer(cls), _is_attribute_only(cls), _is_array_like(cls)
    copyable = attribute_only or array_like or cls in BUFFERS or issubclass(cls, (*COLLECTIONS, tuple, bytearray))
    always_data = _is_always_data(cls, methods)
    is_own = _is_application_class(cls) and not (issubclass(cls, type | tuple) or methods & _EXIT_METHODS)
    # A weak reference marks a library's bookkeeping.
    closable = bool(methods & _CLOSE_METHODS) or issubclass(cls, ReferenceType)
    return ClassFacts(
        "data" if copyable and not finalizer else "resource",
        declared,
        forbids_copies=finalizer,
        is_attribute_only=attribute_only,
        is_array_like=array_like,
        is_tracked=always_data or is_own or bool(declared) or inherits(cls, DJANGO_MODELS),
        is_restorable=always_data,
        is_simple=always_data or (attribute_only and _is_simple(cls, methods)),
        is_closable=closable and not issubclass(cls, StringIO | BytesIO),
        is_mutable=_is_mutable(cls, methods),
    )


def holds_only_data(value: Any, is_shared: Callable[[Any], bool], *, journaled: bool = False) -> bool:
    """Return whether ``value`` contains only values, data and shared objects, at every depth.

    With ``journaled``, only data that a replay can restore counts. Stored digests depend on the order in which this
    calls ``is_shared``.
    """
    seen, parts = set[int](), [value]
    while parts:
        part = parts.pop()
        cls = type(part)
        if cls in COMMON_VALUES or (journaled and is_url(cls)) or (key := id(part)) in seen:
            continue
        facts = facts_of(cls)
        # This comes first, because `isinstance` runs the code of a lazy proxy.
        if journaled and not (facts.is_simple or facts.kind == "value" or issubclass(cls, tuple)):
            return False
        if isinstance(part, VALUE_TYPES) or is_shared(part):
            continue
        seen.add(key)
        if facts.forbids_copies:
            return False
        if isinstance(part, dict):
            parts += [*part, *part.values()]
        elif isinstance(part, (list, deque, tuple, set)):
            parts += part
        elif isinstance(part, bytearray) or cls in BUFFERS:
            continue
        elif facts.is_attribute_only:
            parts += [getattr(part, name) for name in attribute_names(part)]
        else:
            return False
    return True


def has_json_form(value: Any, *, or_bytes: bool = False) -> bool:
    """Return whether an object is a value or data that can be serialized, or else bytes or a collection with bytes."""
    parts = value.values() if type(value) is dict else value if type(value) in (list, tuple) else (value,)
    if _declared and any(facts_of(type(part)).declared == "resource" for part in parts):
        return False
    return codec.is_json(value) or (or_bytes and all(isinstance(part, bytes) or codec.is_json(part) for part in parts))


@per_class
def is_record(cls: type) -> bool:
    """Return whether the class is a dataclass or a Pydantic model."""
    return dataclasses.is_dataclass(cls) or hasattr(cls, "__pydantic_serializer__")


def is_url(cls: type) -> bool:
    """Return whether the class is a Pydantic URL, which is journaled as a value."""
    return cls.__module__ == "pydantic.networks" and hasattr(cls, "unicode_string")


def is_constant_record(cls: type) -> bool:
    """Return whether the class is a frozen dataclass, or a record without fields, such as a sentinel."""
    return fields_of(cls) == {} or getattr(getattr(cls, "__dataclass_params__", None), "frozen", False)


def name_of(cls: type) -> str:
    """Return the dotted name of a class."""
    return f"{cls.__module__}.{cls.__qualname__}"


@per_class
def inherits(cls: type, names: tuple[str, ...]) -> bool:
    """Return whether the class or one of its bases has one of these dotted names."""
    return any(name_of(base) in names for base in cls.__mro__)


def attribute_names(value: Any) -> Iterator[str]:
    """Yield the names of an object's attributes, from its ``__dict__`` and its slots."""
    yield from getattr(value, "__dict__", ())
    for name in slots_of(type(value)):
        if hasattr(value, name):
            yield name


@per_class
def slots_of(cls: type) -> tuple[str, ...]:
    """Return the attribute names of the slots of a class and its bases."""
    names = []
    for base in cls.__mro__[:-1]:
        slots = vars(base).get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            hidden = name.startswith("__") and not name.endswith("__")
            names.append(f"_{base.__name__.lstrip('_')}{name}" if hidden else name)
    return tuple(name for name in names if name not in ("__dict__", "__weakref__"))


def _declared_kind(cls: type) -> Kind | None:
    return next((_declared[base] for base in cls.__mro__ if base in _declared), None)


def _is_library(module: str) -> bool:
    if module == "__main__" or not (found := distributions_of(module)):
        return False
    return all(found.isdisjoint(distributions_of(own)) for own in [*_workflow_modules])


def _is_application_class(cls: type) -> bool:
    return _is_user_code(cls) and not _is_library(str(cls.__module__))


def _is_user_code(cls: type) -> bool:
    module = str(cls.__module__)
    return is_python(module) and not is_standard(module) and module.partition(".")[0] != "streammesh"


def _concrete_bases(cls: type) -> list[type]:
    return [base for base in cls.__mro__[:-1] if base.__module__ not in ("abc", "typing", "collections.abc")]


def _is_always_data(cls: type, methods: set[str]) -> bool:
    """Return whether an instance can be journaled part by part, whatever else it holds."""
    if cls in COLLECTIONS or cls in _NAMESPACES or name_of(cls) == "argparse.Namespace":
        return True
    bases = _concrete_bases(cls)
    if not bases or any(base.__module__ in ("builtins", "collections") for base in bases if base not in _NAMESPACES):
        return False
    return "__del__" not in methods and (
        _declared_kind(cls) == "data"
        or (is_record(cls) and not methods & _EXIT_METHODS)
        or all(map(_is_application_class, bases))
    )


def _is_simple(cls: type, methods: set[str]) -> bool:
    """Return whether a library's class gives no sign that an instance is more than its attributes."""
    if methods & {*_COPY_HOOKS, *_EXIT_METHODS, "__del__", "__new__"} or inherits(cls, (*_SECRETS, *DJANGO_MODELS)):
        return False
    return all(map(_is_user_code, _concrete_bases(cls)))


def _is_mutable(cls: type, methods: set[str]) -> bool:
    # By convention, an object that is hashed by its value is immutable.
    if "__call__" in methods or {"__eq__", "__hash__"} <= methods:
        return False
    return not (issubclass(cls, ModuleType) or str(cls.__module__).startswith("streammesh."))


def _has_finalizer(cls: type) -> bool:
    return isinstance(getattr(cls, "__del__", None), FunctionType)


def _is_array_like(cls: type) -> bool:
    """Memory-mapped arrays and array scalars do not count."""
    if not hasattr(cls, "__deepcopy__") or not hasattr(cls, "__len__"):
        return False
    return (hasattr(cls, "__array__") and cls.__name__ != "memmap") or hasattr(cls, "iterfind")


def _is_attribute_only(cls: type) -> bool:
    """Return whether the class is a record, or pure Python without a standard base such as a lock, queue or file."""
    if cls in _NAMESPACES or is_record(cls):
        return True
    # A base without attributes, such as ABC or Generic, does not count.
    layouts = [base for base in cls.__mro__[:-1] if base.__dictoffset__ or base.__basicsize__ > object.__basicsize__]
    bases = [base for base in layouts if base not in _NAMESPACES]
    if not bases or any(str(base.__module__).partition(".")[0] in _RESOURCE_PACKAGES for base in bases):
        return False
    return cls.__dictoffset__ != 0 or all("__slots__" in vars(base) for base in bases)
