"""Calls user functions and wraps whatever they raise in an ordinary exception, `Raised`.

asyncio treats some exceptions specially. SystemExit and KeyboardInterrupt stop the loop, CancelledError looks like a
cancellation, and a future cannot hold StopIteration. Every call of user code therefore goes through this module.

A function that forks returns twice. The child is not an agent but shares its connections, so it exits here.
"""

from __future__ import annotations

import asyncio
import contextvars
import decimal
import inspect
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from typing import Any

from streammesh.runtime.protected_tasks import listed, unlisted
from streammesh.runtime.resource_use import current_use
from streammesh.runtime.task_control_exceptions import Refuse
from streammesh.wire.error_text import error_text
from streammesh.wire.text_checks import truncated

#: How long cancelled code gets to finish before it is abandoned.
CANCEL_TIMEOUT_S = 1.0
#: How long an agent that cannot start a thread or process stops claiming tasks that need one.
EXHAUSTED_RETRY_S = 10.0
#: An exception with a longer message is truncated in place.
_MAX_MESSAGE_CHARS = 1_000_000
#: Results of these types skip `inspect.isawaitable`, which is slow.
_JSON_TYPES = frozenset((type(None), bool, int, float, str, list, dict))


class Raised(Exception):
    """Wraps ``error``, which a user function raised."""

    def __init__(self, error: BaseException) -> None:
        super().__init__()
        self.error = error
        if isinstance(error, asyncio.CancelledError):
            # Open runs may have passed this text to a step, so do not reword it.
            note = "nobody asked for it: the code cancelled itself"
            if note not in getattr(error, "__notes__", ()):
                error.add_note(note)
        _shorten(error)

    def __str__(self) -> str:
        return error_text(self.error)


def _shorten(error: BaseException) -> None:
    """Truncate a huge message once, in the handler's thread, so the agent's loop does not format it repeatedly."""
    with suppress(BaseException):
        if len(text := str(error)) > _MAX_MESSAGE_CHARS:
            error.args = (truncated(text),)


# -- calling


class ThreadCall:
    """A call submitted to a thread pool. ``thread`` is the thread that is running it, if any."""

    __slots__ = ("_abandoned", "_use", "_work", "thread")

    def __init__(self, work: Callable[[], Any]) -> None:
        self._work = work
        self._abandoned = False
        self._use = current_use.get()
        self.thread: threading.Thread | None = None

    def __call__(self) -> Any:
        self.thread = threading.current_thread()
        if self._use is not None:
            self._use.threads.add(self)
        try:
            return None if self._abandoned else self._work()
        finally:
            self.thread = None
            abandoned.discard(self)
            if self._use is not None:
                self._use.thread_ended(self)

    def abandon(self) -> None:
        """Stop waiting for the call. It either never starts, or stays in `abandoned` until it returns."""
        self._abandoned = True
        abandoned.add(self)
        if self.thread is None:
            abandoned.discard(self)
        elif self._use is not None:
            self._use.abandon()


#: Calls that are still running although nothing waits for them. Process-wide, like the threads.
abandoned: set[ThreadCall] = set()


def isolate_decimal_context() -> None:
    """Give the current context a private copy of the decimal context.

    Code such as ``getcontext().prec = 3`` mutates an object that asyncio tasks would otherwise share.
    """
    decimal.setcontext(decimal.getcontext().copy())


async def call_function(
    function: Callable[..., Any],
    *args: Any,
    threads: Executor | None = None,
    left: Callable[[], bool] | None = None,
    finish: Callable[[Any], Any] = lambda result: result,
) -> Any:
    """Call an ``async def`` on the loop, or any other function in one of ``threads``.

    Returns ``finish(result)``. It runs in the same place as the function, because serializing a large result is slow.
    See `in_thread` for ``left``. Raises Raised, or CancelledError if the current task is being cancelled.
    """
    if inspect.iscoroutinefunction(function):
        return await on_loop(lambda: finish_awaitable(finish, function(*args)))
    work = partial(call_and_finish, finish, function, *args)
    is_awaitable, result = await in_thread(work, threads, left and (lambda _: left()))
    return await on_loop(finish_awaitable, finish, result) if is_awaitable else result


def call_and_finish(finish: Callable[[Any], Any], function: Callable[..., Any], *args: Any) -> tuple[bool, Any]:
    """Return False and the finished result, or True and an awaitable for `finish_awaitable`."""
    result = function(*args)
    # For example, a lambda that calls an async def.
    if type(result) not in _JSON_TYPES and inspect.isawaitable(result):
        return True, result
    return False, finish(result)


async def finish_awaitable(finish: Callable[[Any], Any], result: Awaitable[Any]) -> Any:
    """Await a function's result, and pass it to ``finish``."""
    return finish(await result)


async def on_loop(function: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> Any:
    """Call and await a user's ``async def``. Raises Raised, or CancelledError if the task is being cancelled."""
    task, pid, decimals = asyncio.current_task(), os.getpid(), decimal.getcontext()
    isolate_decimal_context()
    try:
        result = await function(*args, **kwargs)
    except BaseException as error:
        exit_if_forked(pid, error)
        cancelled = isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling()
        # A GeneratorExit that arrives outside this task means that the coroutine is being closed.
        closed = isinstance(error, GeneratorExit) and _current_task() is not task
        if cancelled or closed or isinstance(error, Raised):
            raise
        raise Raised(error) from None
    finally:
        # The caller continues in the same context.
        decimal.setcontext(decimals)
    exit_if_forked(pid)
    return result


async def in_own_task(work: Coroutine[Any, Any, Any]) -> Any:
    """Await ``work`` in a separate task, so that it cannot cancel the caller.

    If the caller is cancelled, ``work`` gets CANCEL_TIMEOUT_S seconds to finish and is then abandoned.
    Exceptions from ``work`` propagate. Raises Raised if ``work`` cancels itself.
    """
    task = unlisted(work)
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        task.cancel()
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            await asyncio.wait({task}, timeout=CANCEL_TIMEOUT_S)
        finally:
            listed(task)
        raise
    try:
        return task.result()
    except asyncio.CancelledError as error:
        raise Raised(error) from None


async def in_thread(
    work: Callable[[], Any], threads: Executor | None = None, left: Callable[[Future[Any]], bool] | None = None
) -> Any:
    """Run ``work`` in a thread with the caller's context variables. Raises Raised.

    A thread cannot be stopped. If the current task is cancelled, ``left`` is called with the thread's future. If it
    returns True, the cancellation propagates only after the thread has finished.
    """
    context = contextvars.copy_context()
    loop = asyncio.get_running_loop()
    if threads is None:
        return await loop.run_in_executor(None, context.run, call_guarded, work)
    call = ThreadCall(partial(call_guarded, work))
    try:
        future = threads.submit(context.run, call)
    except RuntimeError as error:
        if "new thread" not in str(error):
            raise
        # The call is still in the pool's queue, and must not start later.
        call.abandon()
        raise too_many_threads(error) from None
    result = asyncio.wrap_future(future)
    try:
        if result.done():
            # Python 3.14 would not yield here, but the thread's chunks and progress are still queued on the loop.
            result.exception()
            await asyncio.sleep(0)
        return await result
    except asyncio.CancelledError:
        call.abandon()
        if left is not None and not future.done() and not future.cancel() and left(future):
            await end_of(future)
        raise
    except Raised:
        # The futures hold the error, whose traceback holds this frame. That cycle would keep the call's variables.
        del future, result
        raise


def too_many_threads(error: RuntimeError) -> Raised:
    """Return the refusal of a call for which no thread could be started."""
    return Raised(Refuse(f"{error}: this process or machine has too many threads", retry_after=EXHAUSTED_RETRY_S))


def call_guarded(work: Callable[[], Any]) -> Any:
    """Call ``work`` in the current thread, which must have its own context. Raises Raised."""
    pid = os.getpid()
    isolate_decimal_context()
    try:
        result = work()
    except BaseException as error:
        exit_if_forked(pid, error)
        raise Raised(error) from None
    exit_if_forked(pid)
    return result


def exit_if_forked(pid: int, error: BaseException | None = None) -> None:
    """Exit immediately if this process is not ``pid``, which means that a user function forked and returned.

    The exit follows Python's rules: the code of a SystemExit, or 1 and a traceback for another ``error``.
    """
    if os.getpid() == pid:
        return
    code: object = 0
    with suppress(BaseException):
        if isinstance(error, SystemExit):
            code = error.code or 0
        elif error is not None:
            code = 1
            sys.excepthook(type(error), error, error.__traceback__)
        if not isinstance(code, int):
            sys.stderr.write(f"{code}\n")
    for stream in (sys.stdout, sys.stderr):
        with suppress(BaseException):
            stream.flush()
    os._exit(code & 0xFF if isinstance(code, int) else 1)


async def end_of(future: Future[Any]) -> None:
    """Wait for a thread's future to finish, ignoring its outcome."""
    ended, loop = asyncio.Event(), asyncio.get_running_loop()

    def notify(_: Future[Any]) -> None:
        # If the loop is closed, nothing is waiting.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(ended.set)

    future.add_done_callback(notify)
    await ended.wait()


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


# -- groups


def single_error(error: BaseException) -> BaseException:
    """Unwrap nested exception groups that hold a single exception."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
