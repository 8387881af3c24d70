"""Lets a renamed function keep the name that journals, idempotency keys and transaction markers know."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from streammesh.errors import ConfigError

F = TypeVar("F", bound=Callable[..., Any])

#: The attribute with a function's former ``__qualname__``. The real one must stay, because imports and pickle use it.
FORMER_QUALNAME = "__streammesh_qualname__"


def step_name(name: str) -> Callable[[F], F]:
    """Keep the former ``name`` of a step function that you have renamed, so that open runs still replay.

        @step_name("open_invoice")
        def create_invoice(customer: str) -> str: ...

    The step keeps its journal path, its `idempotency_key` and the marker of its ``@db.transaction``. The decorator sets
    the function's ``__name__``. Raises ConfigError if ``name`` is not an identifier.
    """
    if not (type(name) is str and name.isidentifier()):
        raise ConfigError(
            f'@step_name needs the former name of the function, got {name!r:.80}; write @step_name("open_invoice")'
        )

    def rename(function: F) -> F:
        layer: Any = function
        if not _can_rename(layer):
            raise ConfigError(f"@step_name({name!r}) needs a function, got {function!r:.80}; put it above the def")
        # Rename the functions under other decorators too, so that the order of the decorators does not matter.
        while _can_rename(layer):
            scope, dot, _ = layer.__qualname__.rpartition(".")
            layer.__name__ = name
            setattr(layer, FORMER_QUALNAME, f"{scope}{dot}{name}")
            layer = getattr(layer, "__wrapped__", None)
        return function

    return rename


def _can_rename(value: object) -> bool:
    """Return False for classes, bound methods, builtins and partials."""
    return hasattr(value, "__qualname__") and not isinstance(value, type) and not hasattr(value, "__self__")


def recorded_qualname(function: Any) -> str:
    """Return the ``__qualname__`` that a function had before it was renamed."""
    name: str = getattr(function, FORMER_QUALNAME, None) or function.__qualname__
    return name
