"""The result of a generic step: ``def ask(schema: type[M]) -> M``, or ``def get(self) -> T`` of a ``Repo[Invoice]``."""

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
    """As `returned`, with the classes that this call gives to the type variables. Raises Unbuildable."""
    return returned(function, lambda: _of_call(function, args, kwargs))


def _of_call(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[Any, Any]:
    given = _of_owner(function)
    signature = signature_of(function)
    with suppress(TypeError):
        # Else the call itself says that its arguments do not fit.
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        for name, value in bound.arguments.items():
            wanted = annotation_of(function, signature.parameters[name].annotation)
            if typing.get_origin(wanted) is type and not isinstance(value, tuple | dict | str):
                given[typing.get_args(wanted)[0]] = value
    return given


def _of_owner(method: Any) -> dict[Any, Any]:
    """The type variables of the class that defines a method, as the class of its object gives them."""
    owner, function = getattr(method, "__self__", None), getattr(method, "__func__", None)
    if function is None:
        return {}
    kind = owner if isinstance(owner, type) else type(owner)
    args = typing.get_args(getattr(owner, "__dict__", {}).get("__orig_class__"))

    def has_it(base: Any) -> bool:
        found = getattr(base, function.__name__, None)
        return getattr(found, "__func__", found) is function

    return variables_of(kind, args, has_it)
