"""Derives a blocking method from its async twin, with the same signature and docstring."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import signature
from types import FunctionType
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

P = ParamSpec("P")
R = TypeVar("R")


def blocking(twin: Callable[Concatenate[Any, P], Awaitable[R]]) -> Callable[Concatenate[Any, P], R]:
    """In a class body, define a method that waits for ``twin`` of ``self._async`` through ``self._portal``."""
    return cast("Callable[Concatenate[Any, P], R]", _Placeholder(twin))


class _Placeholder:
    """Replaces itself with the method, whose module and class are part of the idempotency key of a step."""

    def __init__(self, twin: Callable[..., Awaitable[Any]]) -> None:
        self._twin = twin

    def __set_name__(self, owner: type, attribute: str) -> None:
        twin, name = self._twin, self._twin.__name__
        if attribute != name:  # an alias
            setattr(owner, attribute, getattr(owner, name))
            return

        def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            return self._portal.wait(lambda: getattr(self._async, name)(*args, **kwargs))

        # With `functools.wraps`, a mock of the class would have async methods. The globals resolve the annotations.
        method = FunctionType(call.__code__, twin.__globals__, name, None, call.__closure__)
        method.__module__, method.__qualname__ = owner.__module__, f"{owner.__qualname__}.{name}"
        method.__doc__, method.__annotations__ = twin.__doc__, twin.__annotations__
        method.__dict__["__signature__"] = signature(twin)
        setattr(owner, attribute, method)
