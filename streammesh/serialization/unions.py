"""Special cases of unions: those that include `str`, recursive ones, and those with indistinguishable classes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time
from decimal import Decimal
from functools import partial
from itertools import combinations
from pathlib import Path, PurePath
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin
from uuid import UUID

from streammesh.serialization.annotations import hints_of, is_typed_dict, members
from streammesh.serialization.pydantic_models import fields_of
from streammesh.serialization.value_errors import Quoted, ValueMismatch

Build = Callable[[Any], Any]

#: A union's error includes the errors of all members, so its length would double at each level.
_MAX_ERROR_CHARS = 600
#: Cache for the outermost union being built: (builder, id(value)) -> (value, result, error message, what it quotes).
_cache: ContextVar[dict[tuple[Any, int], tuple[Any, Any, str, Quoted]] | None] = ContextVar(
    "streammesh_unions", default=None
)


def find_ambiguous_union(annotation: Any, seen: set[type] | None = None) -> str:
    """Describe a union in ``annotation`` with a class whose JSON always matches an earlier member, or return ''.

    For example, in `Approved | Declined` with identical fields, every Declined would be deserialized as Approved.
    """
    origin, inner, seen = get_origin(annotation), get_args(annotation), set() if seen is None else seen
    if origin is Annotated:
        # The metadata may give Pydantic a discriminator.
        return ""
    if origin in (Union, UnionType) and (problem := _first_alike(inner)):
        return problem
    if isinstance(annotation, type) and is_dataclass(annotation) and not hasattr(annotation, "__pydantic_fields__"):
        inner = () if annotation in seen else tuple(hints_of(annotation)[0].values())
        seen.add(annotation)
    return next(filter(None, (find_ambiguous_union(arg, seen) for arg in inner)), "")


def _first_alike(kinds: tuple[Any, ...]) -> str:
    classes = [kind for kind in kinds if isinstance(kind, type) and fields_of(kind) is not None]
    read = [(kind, found) for kind in classes if len(classes) > 1 and (found := _fields(kind)) is not None]
    for (first, known), (other, given) in combinations(read, 2):
        complete = all(name in given for name, (required, _) in known.items() if required)
        if complete and all(name in known and known[name][1] == rule for name, (_, rule) in given.items()):
            return (
                f"{other.__name__} has the same JSON as {first.__name__} and would be deserialized as that; give each "
                "class a field such as kind: Literal[…]"
            )
    return ""


def _fields(kind: Any) -> dict[str, tuple[bool, Any]] | None:
    """Map field names to (required, accepted type). Return None if the class has custom validation code."""
    if hasattr(kind, "__post_init__") or getattr(kind, "__pydantic_post_init__", None):
        return None
    if hasattr(kind, "__pydantic_fields__"):
        rules = kind.__pydantic_decorators__
        own = kind.__pydantic_custom_init__ if hasattr(kind, "model_config") else True
        if own or any(getattr(rules, field.name) for field in fields(rules)) or not kind.__pydantic_complete__:
            return None
        config = {name: field for name, field in kind.model_config.items() if name != "title"}
        return {
            name: (field.is_required(), (field.annotation, field.metadata, field.alias, field.validation_alias, config))
            for name, field in kind.__pydantic_fields__.items()
        }
    hints, unresolved = hints_of(kind)
    if unresolved or not kind.__dataclass_params__.init:
        return None
    return {
        field.name: (field.init and field.default is MISSING and field.default_factory is MISSING, hints[field.name])
        for field in fields(kind)
    }


def unless_changed(kind: Any, build: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap ``build`` for a union with `str`, so that it rejects strings which the conversion would alter.

    A URL is not a Path, a digest is not a UUID, "007" is not a Decimal and "1030" is not a time, although each parses.
    """

    def checked(value: Any) -> Any:
        built = build(value)
        if type(value) is str and isinstance(built, UUID | Decimal | PurePath) and str(built) != value:
            raise ValueMismatch(
                f"the string is not in the standard form of a {type(built).__name__}, so converting it "
                "would change its text; pass the standard form"
            )
        if type(value) is str and isinstance(built, date | time) and "-" not in value and ":" not in value:
            raise ValueMismatch("a date or time in a union with str must contain '-' or ':', as in 2026-11-22 or 10:30")
        return built

    return (
        checked
        if any(member in (UUID, Decimal, Path, PurePath, date, datetime, time) for member in members(kind))
        else build
    )


def typed_dicts_by_keys(kinds: list[Any], builds: list[Build]) -> list[Build]:
    """Wrap a union's ``builds`` so that a TypedDict defers to a later one that declares all keys of the value.

    Without this, the first TypedDict would accept the unknown keys and leave their values as plain JSON.
    """
    typed = [
        (index, {*hints_of(kind)[0]})
        for index, member in enumerate(kinds)
        if is_typed_dict(kind := get_origin(member) or member)
    ]

    def unless_later(index: int, keys: set[str], value: Any) -> Any:
        if type(value) is dict and not value.keys() <= keys:
            for other in (builds[later] for later, known in typed if later > index and value.keys() <= known):
                with suppress(ValueMismatch):
                    return other(value)
        return builds[index](value)

    deferring = {index: partial(unless_later, index, keys) for index, keys in typed[:-1]}
    return [deferring.get(index, build) for index, build in enumerate(builds)]


def memoized(build: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Cache ``build`` for each array and object within one value.

    In a recursive union, such as the nodes of a tree, each member that is tried builds the children again. Without the
    cache, the time doubles at each level.
    """

    def once(value: Any) -> Any:
        if type(value) not in (dict, list):
            return build(value)
        known = _cache.get()
        if known is None:
            token = _cache.set({})
            try:
                return build(value)
            finally:
                _cache.reset(token)
        key = build, id(value)
        if key not in known:
            try:
                known[key] = value, build(value), "", Quoted.NOTHING
            except ValueMismatch as error:
                message = str(error)
                known[key] = (
                    value,
                    None,
                    message if len(message) <= _MAX_ERROR_CHARS else f"{message[:_MAX_ERROR_CHARS]}…",
                    error.quoted,
                )
        _, built, problem, quoted = known[key]
        if problem:
            raise ValueMismatch(problem, quoted=quoted)
        return built

    return once
