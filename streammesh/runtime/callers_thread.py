"""Runs a sync client call on the event loop, but consumes its lazy iterables on the calling thread.

The caller's iterator may be slow, be bound to its thread like a database cursor, call the mesh, or exit the thread.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from queue import Empty, SimpleQueue
from typing import Any, TypeVar, cast

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
#: A function to run on the calling thread, and the future for its result.
_Request = tuple[Callable[[], Any], asyncio.Future[Any]]

#: How often to check whether the loop has closed, which it may do just before it would start the work.
_POLL_INTERVAL_S = 1.0

#: Set in a task that works for another thread. It runs a function on that thread.
_run_on_caller: ContextVar[Callable[[Callable[[], Any]], Awaitable[Any]] | None] = ContextVar(
    "_run_on_caller", default=None
)


def forget_caller() -> None:
    """Detach the current context from the calling thread, for a task that outlives the call."""
    _run_on_caller.set(None)


async def draw(step: Callable[[], _Item]) -> _Item:
    """Call ``step`` on the caller's thread if there is one, and otherwise directly."""
    run_on_caller = _run_on_caller.get()
    return step() if run_on_caller is None else await run_on_caller(step)


async def draw_some(source: Iterator[_Item], count: int) -> list[_Item]:
    """Return up to ``count`` items of ``source``, consumed on the caller's thread."""
    return await draw(lambda: list(islice(source, count))) if count else []


def wait_here(
    loop: asyncio.AbstractEventLoop, work: Callable[[], Awaitable[_Result]], timeout: float | None = None
) -> _Result:
    """Run ``work`` on another thread's ``loop``, serving its `draw` requests until it finishes.

    The work is cancelled if a `draw` raises or the timeout expires (TimeoutError). Raises
    `concurrent.futures.CancelledError` if something else cancels it or the loop is closed.

    This takes no lock, unlike a `concurrent.futures` future. A signal handler may interrupt this thread anywhere and
    raise or make another call, and the loop would then deadlock on that lock.
    """
    events: SimpleQueue[_Request | asyncio.Task[Any]] = SimpleQueue()
    tasks: list[asyncio.Task[Any]] = []

    async def run_on_caller(step: Callable[[], Any]) -> Any:
        future = loop.create_future()
        events.put((step, future))
        return await future

    async def outcome() -> tuple[Any, BaseException | None]:
        _run_on_caller.set(run_on_caller)
        try:
            return await work(), None
        except (SystemExit, KeyboardInterrupt) as error:
            # These would stop the event loop.
            return None, error

    def start() -> None:
        tasks.append(asyncio.Task(outcome(), loop=loop))
        tasks[0].add_done_callback(events.put)

    deadline = None if timeout is None else time.monotonic() + timeout
    try:
        _call_on(loop, start)
        while isinstance(event := _next_event(events, deadline, loop), tuple):
            step, future = event
            _call_on(loop, _set_result, future, step())
    except BaseException:
        _call_on(loop, _cancel, tasks)
        raise
    if event.cancelled():
        raise CancelledError
    result, error = event.result()
    if error is not None:
        raise error
    return cast(_Result, result)


def _call_on(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *args: Any) -> None:
    # `_next_event` detects a closed loop.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function, *args)


def _set_result(future: asyncio.Future[Any], value: Any) -> None:
    if not future.done():
        future.set_result(value)


def _cancel(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
        task.add_done_callback(lambda done: done.cancelled() or done.exception())


def _next_event(events: SimpleQueue[_Item], deadline: float | None, loop: asyncio.AbstractEventLoop) -> _Item:
    while not (loop.is_closed() and events.empty()):
        left = _POLL_INTERVAL_S if deadline is None else max(0.0, deadline - time.monotonic())
        try:
            return events.get(timeout=min(left, _POLL_INTERVAL_S))
        except Empty:
            if left < _POLL_INTERVAL_S:
                raise TimeoutError("the call timed out and was cancelled") from None
    raise CancelledError
