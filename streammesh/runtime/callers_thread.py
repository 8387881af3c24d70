"""Draws what a call was given lazily in the thread that made the call, and not on the loop that serves it.

The iterator is the caller's: it may be slow, belong to that thread as a cursor of a database does, use the mesh itself,
or end the thread.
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

_Drawn = TypeVar("_Drawn")
_Result = TypeVar("_Result")
#: A step that the caller's thread is asked to do, and the future of its result.
_Draw = tuple[Callable[[], Any], asyncio.Future[Any]]

#: Seconds between two looks whether the loop is closed: it may close just before it begins the work.
LOOK = 1.0

#: In a task that works for another thread: draws there.
_elsewhere: ContextVar[Callable[[Callable[[], Any]], Awaitable[Any]] | None] = ContextVar("_elsewhere", default=None)


async def draw(step: Callable[[], _Drawn]) -> _Drawn:
    """The result of ``step``, which draws from what the caller has given."""
    elsewhere = _elsewhere.get()
    return step() if elsewhere is None else await elsewhere(step)


async def draw_some(source: Iterator[_Drawn], most: int) -> list[_Drawn]:
    """The next items of ``source``."""
    return await draw(lambda: list(islice(source, most))) if most else []


def wait_here(
    loop: asyncio.AbstractEventLoop, work: Callable[[], Awaitable[_Result]], timeout: float | None = None
) -> _Result:
    """Do ``work`` on the ``loop`` of another thread, wait for it, and draw here meanwhile. Where a draw fails, or the
    time is over (TimeoutError), the work is cancelled. Raises the CancelledError of `concurrent.futures` where somebody
    else cancels it, or the loop is closed.

    It takes no lock, as a future of `concurrent.futures` would: a signal handler may interrupt this thread anywhere,
    and raise or make a call of its own. The loop would wait for that lock for ever.
    """
    events: SimpleQueue[_Draw | asyncio.Task[Any]] = SimpleQueue()
    tasks: list[asyncio.Task[Any]] = []

    async def here(step: Callable[[], Any]) -> Any:
        drawn = loop.create_future()
        events.put((step, drawn))
        return await drawn

    async def outcome() -> tuple[Any, BaseException | None]:
        _elsewhere.set(here)
        try:
            return await work(), None
        except (SystemExit, KeyboardInterrupt) as error:
            # They would end the loop.
            return None, error

    def begin() -> None:
        tasks.append(asyncio.Task(outcome(), loop=loop))
        tasks[0].add_done_callback(events.put)

    ends = None if timeout is None else time.monotonic() + timeout
    try:
        _call_on(loop, begin)
        while isinstance(event := _next(events, ends, loop), tuple):
            step, drawn = event
            _call_on(loop, _hand_over, drawn, step())
    except BaseException:
        _call_on(loop, _give_up, tasks)
        raise
    if event.cancelled():
        raise CancelledError
    result, error = event.result()
    if error is not None:
        raise error
    return cast(_Result, result)


def _call_on(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *args: Any) -> None:
    # `_next` sees that the loop is closed.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function, *args)


def _hand_over(drawn: asyncio.Future[Any], found: Any) -> None:
    if not drawn.done():
        drawn.set_result(found)


def _give_up(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
        task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())


def _next(events: SimpleQueue[_Drawn], ends: float | None, loop: asyncio.AbstractEventLoop) -> _Drawn:
    while not (loop.is_closed() and events.empty()):
        left = LOOK if ends is None else max(0.0, ends - time.monotonic())
        try:
            return events.get(timeout=min(left, LOOK))
        except Empty:
            if left < LOOK:
                raise TimeoutError("the work on the loop took longer than its timeout, and is cancelled") from None
    raise CancelledError
