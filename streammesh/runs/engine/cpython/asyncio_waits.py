"""Replaces asyncio's waiting functions where they would not do the same on every Python, or in every process; and
`logging.Logger.handle`, which would log in each replay.

Other modules may have imported these functions by name, so their code is replaced, not their names: once, and for
workflows only. Everything else in the process gets the original functions.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import sys
from asyncio import tasks
from collections.abc import Callable, Coroutine
from types import FunctionType
from typing import Any
from weakref import WeakSet

from streammesh.runs.engine.event_loop import RunLoop

__all__ = [
    "cancel_again",
    "install",
    "missed_cancellation",
    "take_cancellation",
    "waited_for",
]


_GatheringFuture: Any = tasks._GatheringFuture  # type: ignore[attr-defined]
_wait: Callable[..., Any] = tasks._wait  # type: ignore[attr-defined]
#: Tasks that `cancel_again` cancels soon, or that have ended before it could.
_on_its_way: WeakSet[asyncio.Task[Any]] = WeakSet()


class _Gathering(_GatheringFuture):  # type: ignore[misc]
    """The future that `gather` returns, with a number for a hash, like RunTask."""

    def __init__(self, children: Any, *, loop: RunLoop) -> None:
        self._number = loop.next_number()
        super().__init__(children, loop=loop)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


def _gathering(children: Any, *, loop: Any) -> Any:
    kind = _Gathering if isinstance(loop, RunLoop) else _GatheringFuture
    return kind(children, loop=loop)


def _waiting(fs: set[Any], timeout: float | None, return_when: str, loop: Any) -> Any:
    """The part of `asyncio.wait` behind its checks; sets have a fixed order only where the hashes are our numbers."""
    if isinstance(loop, RunLoop) and len(fs) > 1:
        by_address: Any = object.__hash__
        for one in fs:
            if type(one).__hash__ is by_address:
                raise TypeError(
                    f"in a workflow, asyncio.wait cannot take a {type(one).__name__} that was made by hand together "
                    "with others: their order would be another one in a replay; use asyncio.create_task(…), or "
                    "get_running_loop().create_future()"
                )
    return _wait(fs, timeout, return_when, loop)


async def waited_for(fut: Any, timeout: float | None) -> Any:
    """`asyncio.wait_for` on Python 3.11: in workflows it works as from 3.12 on, without a task of its own, which would
    change the order of tasks."""
    loop = asyncio.get_running_loop()
    if not isinstance(loop, RunLoop):
        return await _wait_for(fut, timeout)
    if timeout is None or timeout > 0:
        async with asyncio.timeout(timeout):
            return await fut
    fut = asyncio.ensure_future(fut)
    if fut.done():
        return fut.result()
    await tasks._cancel_and_wait(fut, loop=loop)  # type: ignore[attr-defined]
    try:
        return fut.result()
    except asyncio.CancelledError as error:
        raise TimeoutError from error


async def _asked(fut: Any, timeout: float | None) -> Any:
    # Its code runs with the global names of asyncio.tasks.
    from streammesh.runs.engine.cpython.asyncio_waits import waited_for

    return await waited_for(fut, timeout)


async def _leaving(group: Any, *raised: Any) -> Any:
    """`TaskGroup.__aexit__` before Python 3.13: in workflows it works as from 3.13 on. It restores its parent's count
    of cancellations, and raises a cancellation from outside again that came together with failures inside."""
    parent, requested = group._parent_task, group._parent_cancel_requested
    try:
        return await _aexit(group, *raised)
    except BaseException as error:
        if isinstance(group._loop, RunLoop) and error is not group._base_error:
            if group._parent_cancel_requested and not requested:
                parent.uncancel()
            if isinstance(error, BaseExceptionGroup) and parent.cancelling():
                cancel_again(parent)
        raise


def cancel_again(task: asyncio.Task[Any], mark: Callable[[str], bool] | None = None) -> None:
    """Deliver once more, where the task waits next, a cancellation that it has received and that is still asked for.

    Not by `Task.cancel` at once: before Python 3.13 `Task.uncancel` does not take back what was not delivered yet, and
    the step after an `asyncio.timeout` would be cancelled.

    With the ``mark`` of its execution: where the task ends before it waits again, the cancellation goes back to the
    task that it came from.
    """

    def again() -> None:
        if not task.done():
            _on_its_way.discard(task)
            if task.cancelling():
                task.uncancel()
                task.cancel()
        elif mark is not None and not task.cancelled():
            outer: Any = getattr(task, "cancelled_for", None)
            if outer is not None and outer._fut_waiter is task and mark("cancel-passed-on"):
                cancel_again(outer, mark)

    _on_its_way.add(task)
    task.get_loop().call_soon(again)


async def take_cancellation(mark: Callable[[str], bool]) -> None:
    """Raise a cancellation that is on its way to the current task. Whatever puts it off calls this before: a loop
    would put it off for ever. ``mark`` says whether a patch applies."""
    task = asyncio.current_task()
    if task is not None and _is_cancelled_next(task) and mark("cancelled-first"):
        await task.get_loop().create_future()


def _is_cancelled_next(task: asyncio.Task[Any]) -> bool:
    """Whether a cancellation is on its way that the task gets where it waits next, or would have got."""
    return task in _on_its_way and bool(task.cancelling())


def missed_cancellation(task: asyncio.Task[Any]) -> bool:
    """Whether a task has ended before a cancellation that was put off could reach it."""
    # From Python 3.13 on, asyncio's own TaskGroup puts one off in the second way.
    return task.done() and (_is_cancelled_next(task) or task._must_cancel)  # type: ignore[attr-defined]


_aexit: Any = asyncio.TaskGroup.__aexit__
_before: Any = asyncio.wait_for
_handle = logging.Logger.handle
_wait_for: Any = FunctionType(_before.__code__, _before.__globals__, _before.__name__)


def _logged_once(logger: logging.Logger, record: logging.LogRecord) -> None:
    """`Logger.handle`: a workflow logs each line once, and not again where a replay runs the same code."""
    loop = asyncio._get_running_loop()
    if not isinstance(loop, RunLoop) or not loop.replays:
        _handle(logger, record)


def _binding(acquire: Callable[[Any], Coroutine[Any, Any, Any]]) -> Callable[[Any], Coroutine[Any, Any, Any]]:
    """As ``acquire``. A lock belongs to the loop that first waits for it; to that of a workflow it belongs at once. One
    at the top of a module would keep each place that a run had when it was parked."""

    @functools.wraps(acquire)
    def bound(self: Any) -> Coroutine[Any, Any, Any]:
        if isinstance(asyncio._get_running_loop(), RunLoop):
            self._get_loop()
        return acquire(self)

    return bound


def install() -> None:
    """Replace them, and let loggers ask whether a workflow is replayed; a second call is harmless."""
    logging.Logger.handle = _logged_once  # type: ignore[assignment, method-assign]
    tasks._GatheringFuture = _gathering  # type: ignore[attr-defined]
    tasks._wait = _waiting  # type: ignore[attr-defined]
    kind: Any
    for kind in (asyncio.Lock, asyncio.Semaphore):
        if not hasattr(kind.acquire, "__wrapped__"):
            kind.acquire = _binding(kind.acquire)
    if sys.version_info < (3, 12):
        _before.__code__ = _asked.__code__
    if sys.version_info < (3, 13):
        setattr(asyncio.TaskGroup, "__aexit__", _leaving)  # noqa: B010
