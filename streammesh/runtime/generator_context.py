"""A variant of `contextlib.asynccontextmanager` for blocks that run user code."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def generator_context(function: Callable[P, AsyncIterator[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Like `asynccontextmanager`, but lets frozen dataclass exceptions propagate.

    The original assigns ``__traceback__``, and the resulting FrozenInstanceError would replace the user's exception.
    """
    make = asynccontextmanager(function)
    return lambda *args, **kwargs: _FrozenSafeContext(make(*args, **kwargs))


class _FrozenSafeContext(Generic[T]):
    def __init__(self, inner: AbstractAsyncContextManager[T]) -> None:
        self._inner = inner

    async def __aenter__(self) -> T:
        return await self._inner.__aenter__()

    async def __aexit__(self, kind: Any, error: BaseException | None, traceback: Any) -> bool | None:
        try:
            return await self._inner.__aexit__(kind, error, traceback)
        except AttributeError as exit_error:
            if error is None or exit_error is error or "__traceback__" not in str(exit_error):
                raise
            return False
