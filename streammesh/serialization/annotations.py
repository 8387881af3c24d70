"""Resolves the names in annotations, one annotation at a time, so that a missing name affects no other annotation."""

from __future__ import annotations

import inspect
import sys
import types
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import reduce
from operator import or_
from typing import Any, cast


def resolved(annotation: Any, function: Any) -> Any:
    """An annotation of a function or class, with its names looked up where that was defined.
    Raises NameError and the like."""
    scope = getattr(function, "__globals__", None)
    if scope is None:
        scope = vars(sys.modules[function.__module__]) if function.__module__ in sys.modules else {}
    if (module := sys.modules.get(getattr(annotation, "__forward_module__", None) or "")) is not None:
        # A TypedDict has the annotations of its bases as its own, and each says where it was written.
        scope = vars(module)
    text, nested = getattr(annotation, "__forward_arg__", annotation), _nested_in(function)
    try:
        return _looked_up(text, scope, nested)
    except Exception:
        here = _locals_around(getattr(function, "__qualname__", ""), scope)
        return _looked_up(text, scope, None if here is None else {**here, **nested})


def _nested_in(kind: Any) -> dict[str, type]:
    """The classes in the body of a class: there they hide those of its module."""
    return {name: one for name, one in vars(kind).items() if isinstance(one, type)} if isinstance(kind, type) else {}


def _looked_up(annotation: Any, scope: dict[str, Any], here: dict[str, Any] | None) -> Any:
    body = {"__annotations__": {"it": annotation}}
    # Python takes these two in a class alone.
    of_a_field = isinstance(annotation, str) and annotation.partition("[")[0].endswith(("Final", "ClassVar"))
    holder = type("Holder", (), body) if of_a_field else types.SimpleNamespace(**body)
    # All who write Optional["Status"] share one object. Without local names, `typing` takes what it has last meant:
    # that is the last resort, for an alias of another module.
    return typing.get_type_hints(holder, scope, here, include_extras=True)["it"]


def _locals_around(name: str, scope: dict[str, Any]) -> Mapping[str, Any] | None:
    """The local names of the function in which ``name`` was defined, while it still runs:
    for a class in a test, for example."""
    outer, found, _ = name.rpartition(".<locals>.")
    frame = sys._getframe(1) if found else None
    while frame is not None:
        if frame.f_code.co_qualname == outer and frame.f_globals is scope:
            return frame.f_locals
        frame = frame.f_back
    return None


def with_self(annotation: Any, owner: type) -> Any:
    """An annotation of a method with the class ``owner`` in place of `Self`."""
    if annotation is typing.Self:
        return owner
    inner = typing.get_args(annotation)
    turned = tuple(with_self(one, owner) for one in inner)
    if all(one is other for one, other in zip(turned, inner, strict=True)):
        return annotation
    origin: Any = typing.get_origin(annotation)
    return reduce(or_, turned) if origin in (typing.Union, types.UnionType) else origin[turned]


def is_typed_dict(kind: Any) -> bool:
    """Whether it is a TypedDict: that of `typing`, or of typing_extensions, which is another one before Python 3.13."""
    return typing.is_typeddict(kind) or type(kind).__name__ == "_TypedDictMeta"


def lacks_a_name(annotation: Any) -> bool:
    """Whether it is a ``type`` alias or a type parameter, which Python evaluates late, with a name that is missing."""
    lazy = typing.get_origin(annotation) or annotation
    if not isinstance(lazy, type):
        try:
            for part in ("__value__", "__bound__", "__constraints__"):
                getattr(lazy, part, None)
        except NameError:
            return True
    return False


def members(annotation: Any, levels: int = 10) -> list[Any]:
    """The types that an annotation allows, behind unions, `Annotated`, `NewType` and some ``levels`` of aliases."""
    origin, inner = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        inner = inner[:1]
    elif origin not in (typing.Union, types.UnionType):
        named = origin is None and not isinstance(annotation, type) and not lacks_a_name(annotation)
        behind = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None) if named else None
        inner = () if behind is None else (behind,)
    return [one for arg in inner for one in members(arg, levels - 1)] if inner and levels else [annotation]


def hints_of(kind: Any) -> tuple[dict[str, Any], list[str]]:
    """Name -> annotation, of a class and its bases; and the annotations that could not be resolved."""
    with suppress(Exception):
        return typing.get_type_hints(kind, include_extras=True) | _of_other_scopes(kind), []
    hints: dict[str, Any] = {}
    unresolved = []
    for base in reversed(kind.__mro__):
        for name, written in _written_on(base).items():
            try:
                hints[name] = resolved(written, base)
            except Exception:
                text = str(getattr(written, "__forward_arg__", written))
                optional = text.partition("[")[0].endswith("NotRequired")
                hints[name] = cast(Any, typing.NotRequired)[Any] if optional else Any
                unresolved.append(f"{kind.__name__}.{name}: {text}")
    return hints, unresolved


def _of_other_scopes(kind: Any) -> dict[str, Any]:
    """The annotations for which `typing` would prefer a class of the same name in the module of ``kind``: to a nested
    one, and to one in the module of the base of a TypedDict."""
    fields = {name: (base, one) for base in reversed(kind.__mro__) for name, one in _written_on(base).items()}
    found = {}
    for name, (base, written) in fields.items():
        if _nested_in(base) or getattr(written, "__forward_module__", None):
            with suppress(Exception):
                found[name] = resolved(written, base)
    return found


def _written_on(base: type) -> Mapping[str, Any]:
    if sys.version_info >= (3, 14):
        import annotationlib

        return annotationlib.get_annotations(base, format=annotationlib.Format.FORWARDREF)
    return inspect.get_annotations(base)


def name_of(annotation: Any) -> str:
    """The text of an annotation, for people."""
    if isinstance(annotation, type) and not typing.get_args(annotation):
        return annotation.__name__
    return repr(annotation).replace("typing.", "")


def variables_of(kind: Any, args: tuple[Any, ...], declares: Callable[[Any], bool]) -> dict[Any, Any]:
    """The types for which the generic class ``kind`` is used, as type variables of that base which declares a field:
    ``declares`` says whether a class has the field."""
    given = dict(zip(getattr(kind, "__parameters__", ()), args, strict=False))
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        origin = typing.get_origin(base) or base
        if declares(origin):
            return variables_of(origin, tuple(with_types(arg, given) for arg in typing.get_args(base)), declares)
    return given


def with_types(annotation: Any, given: Mapping[Any, Any]) -> Any:
    """An annotation in a generic class, with the types for which the class is used."""
    if not given:
        return annotation
    if isinstance(annotation, typing.TypeVar):
        return given.get(annotation, Any)
    open = getattr(annotation, "__parameters__", ())
    return (
        annotation[tuple(given.get(one, Any) for one in open)]
        if open and not isinstance(annotation, type)
        else annotation
    )
