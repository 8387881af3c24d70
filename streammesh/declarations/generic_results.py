"""Return types of generic steps, such as ``def ask(schema: type[M]) -> M`` or a method of ``Repo[Invoice]``."""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from streammesh.declarations.declaration_checks import signature_of
from streammesh.declarations.signature import annotation_of, returned
from streammesh.serialization.annotations import variables_of
from streammesh.serialization.value_builders import Shape


def returned_by_call(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Shape | None:
    """Like `returned`, with type variables bound by this call's arguments. Raises Unbuildable."""
    return returned(function, lambda: _call_variables(function, args, kwargs))


def _call_variables(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[Any, Any]:
    given = _owner_variables(function)
    signature = signature_of(function)
    with suppress(TypeError):
        # If the arguments do not match, the call itself raises the TypeError.
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        for name, value in bound.arguments.items():
            wanted = annotation_of(function, signature.parameters[name].annotation)
            if typing.get_origin(wanted) is type and not isinstance(value, tuple | dict | str):
                given[typing.get_args(wanted)[0]] = value
    return given


def _owner_variables(method: Any) -> dict[Any, Any]:
    """Map the type variables of the class that defines ``method`` to the types of its instance."""
    owner, function = getattr(method, "__self__", None), getattr(method, "__func__", None)
    if function is None:
        return {}
    kind = owner if isinstance(owner, type) else type(owner)
    args = typing.get_args(getattr(owner, "__dict__", {}).get("__orig_class__"))

    def defines_method(base: Any) -> bool:
        found = getattr(base, function.__name__, None)
        return getattr(found, "__func__", found) is function

    return variables_of(kind, args, defines_method)
