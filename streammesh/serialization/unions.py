"""Unions that need more than trying their types in turn: those with a text, those that hold themselves, and those with
a class that could never arrive."""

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
from streammesh.serialization.value_errors import Misfit

Build = Callable[[Any], Any]

#: The most characters of a misfit: it names those of all classes, and so would double as well.
LONGEST = 600
#: While the outermost union is built: (union, id of a part) -> the part, what was built of it, or why it does not fit.
_known: ContextVar[dict[tuple[Any, int], tuple[Any, Any, str]] | None] = ContextVar("streammesh_unions", default=None)


def look_alikes(annotation: Any, seen: set[type] | None = None) -> str:
    """Words for a union, anywhere in ``annotation``, with a dataclass or model whose JSON always fits an earlier one: a
    Declined would arrive as Approved, whoever sends it. '' where there is none."""
    origin, inner, seen = get_origin(annotation), get_args(annotation), set() if seen is None else seen
    if origin is Annotated:
        # pydantic may be told how to choose.
        return ""
    if origin in (Union, UnionType) and (said := _first_alike(inner)):
        return said
    if isinstance(annotation, type) and is_dataclass(annotation) and not hasattr(annotation, "__pydantic_fields__"):
        inner = () if annotation in seen else tuple(hints_of(annotation)[0].values())
        seen.add(annotation)
    return next(filter(None, (look_alikes(one, seen) for one in inner)), "")


def _first_alike(kinds: tuple[Any, ...]) -> str:
    classes = [kind for kind in kinds if isinstance(kind, type) and fields_of(kind) is not None]
    read = [(kind, found) for kind in classes if len(classes) > 1 and (found := _fields(kind)) is not None]
    for (first, known), (other, given) in combinations(read, 2):
        complete = all(name in given for name, (required, _) in known.items() if required)
        if complete and all(name in known and known[name][1] == rule for name, (_, rule) in given.items()):
            return (
                f"nothing in JSON tells {other.__name__} from {first.__name__}, so it would arrive as that; give each "
                "class a field such as kind: Literal[…]"
            )
    return ""


def _fields(kind: Any) -> dict[str, tuple[bool, Any]] | None:
    """Name -> whether the field is required, and what it takes. None where code of the class may have a say."""
    if hasattr(kind, "__post_init__") or getattr(kind, "__pydantic_post_init__", None):
        return None
    if hasattr(kind, "__pydantic_fields__"):
        rules = kind.__pydantic_decorators__
        own = kind.__pydantic_custom_init__ if hasattr(kind, "model_config") else True
        if own or any(getattr(rules, one.name) for one in fields(rules)) or not kind.__pydantic_complete__:
            return None
        config = {name: one for name, one in kind.model_config.items() if name != "title"}
        return {
            name: (one.is_required(), (one.annotation, one.metadata, one.alias, one.validation_alias, config))
            for name, one in kind.__pydantic_fields__.items()
        }
    hints, unresolved = hints_of(kind)
    if unresolved or not kind.__dataclass_params__.init:
        return None
    return {
        one.name: (one.init and one.default is MISSING and one.default_factory is MISSING, hints[one.name])
        for one in fields(kind)
    }


def unless_changed(kind: Any, build: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """``build`` of ``kind``, in a union with `str`: a URL is no Path, a digest no UUID, "007" no Decimal and "1030" no
    time, though each could be made one."""

    def as_it_is(value: Any) -> Any:
        built = build(value)
        if type(value) is str and isinstance(built, UUID | Decimal | PurePath) and str(built) != value:
            raise Misfit("it would be another text")
        if type(value) is str and isinstance(built, date | time) and "-" not in value and ":" not in value:
            raise Misfit("it has neither - nor :")
        return built

    return (
        as_it_is
        if any(one in (UUID, Decimal, Path, PurePath, date, datetime, time) for one in members(kind))
        else build
    )


def typed_dicts_by_keys(kinds: list[Any], builds: list[Build]) -> list[Build]:
    """The ``builds`` of the types of a union. A TypedDict takes keys that it does not know, and leaves them JSON: so
    each but the last one passes where a later one knows all keys of the value, and it does not."""
    typed = [
        (at, {*hints_of(kind)[0]}) for at, one in enumerate(kinds) if is_typed_dict(kind := get_origin(one) or one)
    ]

    def unless_later(at: int, keys: set[str], value: Any) -> Any:
        if type(value) is dict and not value.keys() <= keys:
            for other in (builds[later] for later, known in typed if later > at and value.keys() <= known):
                with suppress(Misfit):
                    return other(value)
        return builds[at](value)

    asking = {at: partial(unless_later, at, keys) for at, keys in typed[:-1]}
    return [asking.get(at, one) for at, one in enumerate(builds)]


def memoized(build: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """``build``, which is called once for each array and object in a value.

    For classes that hold their union again, as the nodes of a tree do. Each class that is tried builds the parts of the
    value: without a memory the time doubles with each level.
    """

    def once(value: Any) -> Any:
        if type(value) not in (dict, list):
            return build(value)
        known = _known.get()
        if known is None:
            token = _known.set({})
            try:
                return build(value)
            finally:
                _known.reset(token)
        key = build, id(value)
        if key not in known:
            try:
                known[key] = value, build(value), ""
            except Misfit as misfit:
                said = str(misfit)
                known[key] = value, None, said if len(said) <= LONGEST else f"{said[:LONGEST]}…"
        _, built, why = known[key]
        if why:
            raise Misfit(why)
        return built

    return once
