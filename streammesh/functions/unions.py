"""Unions that need more than trying their types in turn: those with a text, and those that hold themselves."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID

from streammesh.functions.annotations import members
from streammesh.functions.value_errors import Misfit

__all__ = ["memoized", "unless_changed"]

#: The most characters of a misfit: it names those of all classes, and so would double as well.
LONGEST = 600
#: While the outermost union is built: (union, id of a part) -> the part, what was built of it, or why it does not fit.
_known: ContextVar[dict[tuple[Any, int], tuple[Any, Any, str]] | None] = ContextVar("streammesh_unions", default=None)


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
