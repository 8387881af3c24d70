"""Resolves annotations one at a time, so that an undefined name does not affect the others."""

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
    """Resolve an annotation in the scope that defined its function or class. May raise NameError or any other error."""
    scope = getattr(function, "__globals__", None)
    if scope is None:
        scope = vars(sys.modules[function.__module__]) if function.__module__ in sys.modules else {}
    if (module := sys.modules.get(getattr(annotation, "__forward_module__", None) or "")) is not None:
        # A TypedDict copies the annotations of its bases, and each records its original module.
        scope = vars(module)
    text, nested = getattr(annotation, "__forward_arg__", annotation), _nested_classes(function)
    try:
        return _evaluate(text, scope, nested)
    except Exception:
        local_names = _enclosing_locals(getattr(function, "__qualname__", ""), scope)
        return _evaluate(text, scope, None if local_names is None else {**local_names, **nested})


def _nested_classes(kind: Any) -> dict[str, type]:
    """Return the classes defined in a class body, where they shadow the module's names."""
    return (
        {name: value for name, value in vars(kind).items() if isinstance(value, type)} if isinstance(kind, type) else {}
    )


def _evaluate(annotation: Any, scope: dict[str, Any], local_names: dict[str, Any] | None) -> Any:
    body = {"__annotations__": {"it": annotation}}
    # Final and ClassVar are only valid on a class.
    of_a_field = isinstance(annotation, str) and annotation.partition("[")[0].endswith(("Final", "ClassVar"))
    holder = type("Holder", (), body) if of_a_field else types.SimpleNamespace(**body)
    # Every Optional["Status"] is one shared object, and without local names `typing` reuses its last resolution. That
    # is the last resort for an alias from another module.
    return typing.get_type_hints(holder, scope, local_names, include_extras=True)["it"]


def _enclosing_locals(name: str, scope: dict[str, Any]) -> Mapping[str, Any] | None:
    """Return the locals of the function that defined ``name``, such as a test, if it is still running."""
    outer, found, _ = name.rpartition(".<locals>.")
    frame = sys._getframe(1) if found else None
    while frame is not None:
        if frame.f_code.co_qualname == outer and frame.f_globals is scope:
            return frame.f_locals
        frame = frame.f_back
    return None


def with_self(annotation: Any, owner: type) -> Any:
    """Replace `Self` with ``owner`` in the annotation of a method."""
    if annotation is typing.Self:
        return owner
    inner = typing.get_args(annotation)
    replaced = tuple(with_self(arg, owner) for arg in inner)
    if all(arg is other for arg, other in zip(replaced, inner, strict=True)):
        return annotation
    origin: Any = typing.get_origin(annotation)
    return reduce(or_, replaced) if origin in (typing.Union, types.UnionType) else origin[replaced]


def is_typed_dict(kind: Any) -> bool:
    """Return whether ``kind`` is a TypedDict. typing_extensions has its own implementation before Python 3.13."""
    return typing.is_typeddict(kind) or type(kind).__name__ == "_TypedDictMeta"


def lacks_a_name(annotation: Any) -> bool:
    """Return whether a lazily evaluated ``type`` alias or type parameter refers to an undefined name."""
    lazy = typing.get_origin(annotation) or annotation
    if not isinstance(lazy, type):
        try:
            for part in ("__value__", "__bound__", "__constraints__"):
                getattr(lazy, part, None)
        except NameError:
            return True
    return False


def members(annotation: Any, levels: int = 10) -> list[Any]:
    """Return the types that an annotation allows, unwrapping unions, `Annotated`, `NewType` and aliases."""
    origin, inner = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        inner = inner[:1]
    elif origin not in (typing.Union, types.UnionType):
        named = origin is None and not isinstance(annotation, type) and not lacks_a_name(annotation)
        target = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None) if named else None
        inner = () if target is None else (target,)
    return [member for arg in inner for member in members(arg, levels - 1)] if inner and levels else [annotation]


def hints_of(kind: Any) -> tuple[dict[str, Any], list[str]]:
    """Return the annotations of a class and its bases by name, and a list of those that cannot be resolved."""
    with suppress(Exception):
        return typing.get_type_hints(kind, include_extras=True) | _of_other_scopes(kind), []
    hints: dict[str, Any] = {}
    unresolved = []
    for base in reversed(kind.__mro__):
        for name, written in _own_annotations(base).items():
            try:
                hints[name] = resolved(written, base)
            except Exception:
                text = str(getattr(written, "__forward_arg__", written))
                optional = text.partition("[")[0].endswith("NotRequired")
                hints[name] = cast(Any, typing.NotRequired)[Any] if optional else Any
                unresolved.append(f"{kind.__name__}.{name}: {text}")
    return hints, unresolved


def _of_other_scopes(kind: Any) -> dict[str, Any]:
    """Resolve the annotations that `typing` would wrongly look up in the module of ``kind``.

    These refer to a nested class, or to a name in the module of a TypedDict's base.
    """
    fields = {name: (base, hint) for base in reversed(kind.__mro__) for name, hint in _own_annotations(base).items()}
    found = {}
    for name, (base, written) in fields.items():
        if _nested_classes(base) or getattr(written, "__forward_module__", None):
            with suppress(Exception):
                found[name] = resolved(written, base)
    return found


def _own_annotations(base: type) -> Mapping[str, Any]:
    if sys.version_info >= (3, 14):
        import annotationlib

        return annotationlib.get_annotations(base, format=annotationlib.Format.FORWARDREF)
    return inspect.get_annotations(base)


def name_of(annotation: Any) -> str:
    """Format an annotation for messages."""
    if isinstance(annotation, type) and not typing.get_args(annotation):
        return annotation.__name__
    return repr(annotation).replace("typing.", "")


def variables_of(kind: Any, args: tuple[Any, ...], declares: Callable[[Any], bool]) -> dict[Any, Any]:
    """Map the type variables of the base class that declares a field to their types in ``kind[args]``.

    ``declares`` returns whether a class has the field.
    """
    given = dict(zip(getattr(kind, "__parameters__", ()), args, strict=False))
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        origin = typing.get_origin(base) or base
        if declares(origin):
            return variables_of(origin, tuple(with_types(arg, given) for arg in typing.get_args(base)), declares)
    return given


def with_types(annotation: Any, given: Mapping[Any, Any]) -> Any:
    """Substitute the ``given`` types for the type variables in an annotation."""
    if not given:
        return annotation
    if isinstance(annotation, typing.TypeVar):
        return given.get(annotation, Any)
    parameters = getattr(annotation, "__parameters__", ())
    if parameters and not isinstance(annotation, type):
        return annotation[tuple(given.get(parameter, Any) for parameter in parameters)]
    return annotation
