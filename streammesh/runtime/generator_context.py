"""`contextlib.asynccontextmanager` for blocks that hold a user's code."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def generator_context(function: Callable[P, AsyncIterator[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """As `asynccontextmanager`, which sets the traceback of an error that passes: of a frozen dataclass it cannot, and
    its own FrozenInstanceError would take the place of that error."""
    make = asynccontextmanager(function)
    return lambda *args, **kwargs: _Passing(make(*args, **kwargs))


class _Passing(Generic[T]):
    def __init__(self, inner: AbstractAsyncContextManager[T]) -> None:
        self._inner = inner

    async def __aenter__(self) -> T:
        return await self._inner.__aenter__()

    async def __aexit__(self, kind: Any, error: BaseException | None, traceback: Any) -> bool | None:
        try:
            return await self._inner.__aexit__(kind, error, traceback)
        except AttributeError as fault:
            if error is None or fault is error or "__traceback__" not in str(fault):
                raise
            return False
