"""Middleware that wraps tasks, runs and steps, for example to trace them or to open a database session."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any

from streammesh.runtime.generator_context import generator_context
from streammesh.runtime.guarded_call import Raised, on_loop

#: A warning is logged when middleware delays the start of a step for this long.
SLOW_MIDDLEWARE_S = 10.0

_log = logging.getLogger("streammesh.agent")

_Function = Callable[["Work"], AsyncIterator[None]]
ThreadHook = Callable[["Work"], Generator[Any, None, None]]


@dataclass(frozen=True, slots=True)
class Work:
    """Describes the work that middleware or a thread hook surrounds.

    ``kind`` is "task", "run" (one activation, with its replay) or "step". ``name`` is the capability, the workflow or
    the step's function, and ``id`` is the ID of the task or run. ``traceparent``, ``tracestate`` and ``baggage`` are
    the W3C trace context that came with the work, or "". Only tasks have the last two. ``headers`` are the headers
    of the task or run.
    """

    kind: str
    name: str
    id: str
    attempt: int
    traceparent: str = ""
    tracestate: str = ""
    baggage: str = field(default="", repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)


class Around:
    """The middleware declared with `Agent.around`, the first one outermost, and the `Agent.around_thread` hooks.

    It is true if there is middleware. ``built_in`` is middleware of the package, which surrounds the user's.
    """

    def __init__(
        self,
        functions: Sequence[_Function],
        thread_hooks: Sequence[ThreadHook] = (),
        built_in: Sequence[_Function] = (),
    ) -> None:
        self.thread_hooks = tuple(thread_hooks)
        self.declared, self._built_in = functions, built_in
        self._functions = [generator_context(function) for function in (*built_in, *functions)]

    def __bool__(self) -> bool:
        return bool(self._functions)

    def with_resources(self, inject: Callable[[_Function], _Function]) -> Around:
        """Return a copy in which ``inject`` has bound lifespan resources to each middleware function."""
        return Around([inject(function) for function in self.declared], self.thread_hooks, self._built_in)

    async def call(
        self, work: Work, inner: Callable[[], Awaitable[Any]], inside: Callable[[], None] = lambda: None
    ) -> Any:
        """Await ``inner`` within the middleware, which sees its errors and cannot swallow them.

        ``inside`` is called after the middleware was entered, and again before it exits. Raises Raised with the error
        of ``inner`` or of the middleware.
        """
        return await on_loop(self._within, work, inner, inside) if self._functions else await inner()

    async def outside(self, work: Work, inner: Callable[[], Awaitable[Any]]) -> Any:
        """Work like `call`, but for the agent's own code: errors of ``inner`` propagate without a Raised wrapper."""
        failures: list[BaseException] = []

        async def own() -> Any:
            try:
                return await inner()
            except BaseException as error:
                failures.append(error)
                raise

        try:
            return await self.call(work, own)
        except Raised:
            task = asyncio.current_task()
            # If middleware uses a TaskGroup and a sibling task fails, report that failure, not the cancellation.
            cancelled_by_middleware = (
                failures and isinstance(failures[0], asyncio.CancelledError) and task and not task.cancelling()
            )
            if not failures or cancelled_by_middleware:
                raise
        raise failures[0]

    async def _within(self, work: Work, inner: Callable[[], Awaitable[Any]], inside: Callable[[], None]) -> Any:
        result, failure = None, None
        async with AsyncExitStack() as stack:
            # The middleware is already open for the step's run, and may hold a resource that this call needs.
            warning = (
                asyncio.get_running_loop().call_later(SLOW_MIDDLEWARE_S, _warn, work) if work.kind == "step" else None
            )
            try:
                for function in self._functions:
                    await stack.enter_async_context(function(work))
            finally:
                inside()
                if warning is not None:
                    warning.cancel()
            try:
                result = await inner()
            except BaseException as error:
                failure = error.error if isinstance(error, Raised) else error
            inside()
            if failure is not None:
                # Not inside the `except`: the error keeps its own cause and context.
                raise failure
        if failure is not None:
            raise failure
        return result


def _warn(work: Work) -> None:
    _log.warning(
        "run=%s step %s has waited %.0f s for its middleware (@agent.around). The middleware also wraps the run, so "
        'acquire pooled connections and locks only if work.kind != "run"',
        work.id,
        work.name,
        SLOW_MIDDLEWARE_S,
    )
