"""Calls users' functions, which may raise anything: each error is caught here, and carried as an ordinary one.

asyncio and futures treat some errors specially: a SystemExit or KeyboardInterrupt in a task goes through the loop and
ends the program, a CancelledError looks like a cancellation, a StopIteration never arrives. So every call of a user's
function goes through this module, and gives its result, or a `Raised` with its error.

A function that forks returns twice. The fork is not an agent, but holds the agent's connections: it ends here.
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
from streammesh.runtime.task_control_exceptions import Refuse
from streammesh.wire.error_text import error_text
from streammesh.wire.text_checks import truncated

#: Seconds in which code has to end after it was asked to stop; then nobody waits for it any longer.
UNWINDS = 1.0
#: Seconds for which an agent that can start no thread or process takes no more tasks that need one.
FULL = 10.0
#: The longest text of an error, in characters, that the error keeps itself.
LONGEST_TEXT = 1_000_000
_UNASKED = "nobody asked for it: the code cancelled itself"


class Raised(Exception):
    """Carries ``error``, which a user's function raised."""

    def __init__(self, error: BaseException) -> None:
        super().__init__()
        self.error = error = looked_at(error)
        if isinstance(error, asyncio.CancelledError) and _UNASKED not in getattr(error, "__notes__", ()):
            error.add_note(_UNASKED)
        _shorten(error)

    def __str__(self) -> str:
        return error_text(self.error)


def looked_at(error: BaseException) -> BaseException:
    """``error``, or another one in its place where its own methods raise."""
    try:
        _look(error)
    except BaseException:
        return RuntimeError(f"it raised an error that cannot be looked at: {object.__repr__(error)}")
    return error


def _look(error: BaseException) -> None:
    """Read an error as later code does. Its class is the user's, and may raise at each access."""
    if error.__class__ is not type(error):
        raise TypeError("it says that it is of another class")
    single_error(error)
    getattr(error, "args", None), getattr(error, "__notes__", None)


def _shorten(error: BaseException) -> None:
    """Let an error that carries thousands of rows carry the beginning of their text: that text is made here, in the
    handler's thread if it has one, and not several times on the agent's loop."""
    with suppress(BaseException):
        if len(text := str(error)) > LONGEST_TEXT:
            error.args = (truncated(text),)


# -- calling


class ThreadCall:
    """``work`` for a pool of threads; ``thread`` is the one that does it now."""

    __slots__ = ("_given_up", "_work", "thread")

    def __init__(self, work: Callable[[], Any]) -> None:
        self._work = work
        self._given_up = False
        self.thread: threading.Thread | None = None

    def __call__(self) -> Any:
        self.thread = threading.current_thread()
        try:
            return None if self._given_up else self._work()
        finally:
            self.thread = None
            abandoned.discard(self)

    def abandon(self) -> None:
        """Nobody waits for it any more: it does not begin, or is in `abandoned` until it ends."""
        self._given_up = True
        abandoned.add(self)
        if self.thread is None:
            abandoned.discard(self)


#: Calls that run though nobody waits for them. Threads belong to the process, and so does this set.
abandoned: set[ThreadCall] = set()


def own_decimals() -> None:
    """Let what follows change how decimals are rounded, such as by ``getcontext().prec = 3``, for itself alone. That
    context is changed in place: the copy of the context variables that each asyncio task has would share it."""
    decimal.setcontext(decimal.getcontext().copy())


async def call_function(
    function: Callable[..., Any],
    *args: Any,
    threads: Executor | None = None,
    left: Callable[[], bool] | None = None,
    finish: Callable[[Any], Any] = lambda answer: answer,
) -> Any:
    """Call a user's function: an ``async def`` on the loop, any other in a thread (of ``threads``; ``left`` as in
    `in_thread`). ``finish`` is called with its answer at the same place, since a large one takes long to write; returns
    what that returns.

    Raises Raised, or CancelledError where the current task is being cancelled.
    """

    async def awaited(answer: Awaitable[Any]) -> Any:
        return finish(await answer)

    def called() -> tuple[bool, Any]:
        answer = function(*args)
        # Such as a lambda that calls an async def.
        return (True, answer) if inspect.isawaitable(answer) else (False, finish(answer))

    if inspect.iscoroutinefunction(function):
        return await on_loop(lambda: awaited(function(*args)))
    waits, answer = await in_thread(called, threads, left and (lambda _: left()))
    return await on_loop(awaited, answer) if waits else answer


async def on_loop(function: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> Any:
    """Call and await a user's ``async def``, whose parameters may have any name. Raises Raised, or CancelledError where
    the current task is being cancelled.
    """
    me, here, decimals = asyncio.current_task(), os.getpid(), decimal.getcontext()
    own_decimals()
    try:
        result = await function(*args, **kwargs)
    except BaseException as error:
        end_a_fork(here, error)
        # Not by isinstance, which reads the error's own `__class__`.
        kind = type(error)
        asked = issubclass(kind, asyncio.CancelledError) and me is not None and me.cancelling()
        # If another task runs, the function did not raise this GeneratorExit: the coroutine is being closed.
        closed = issubclass(kind, GeneratorExit) and _running() is not me
        if asked or closed or issubclass(kind, Raised):
            raise
        raise Raised(error) from None
    finally:
        # Its caller goes on in the same context.
        decimal.setcontext(decimals)
    end_a_fork(here)
    return result


async def in_own_task(work: Coroutine[Any, Any, Any]) -> Any:
    """Await ``work``, such as a `call_function`, in a task of its own, so that it cannot cancel the waiting task. When
    the waiting task is cancelled, ``work`` has UNWINDS seconds to end; then nobody waits for it any longer. Raises the
    errors of ``work``, and Raised where ``work`` cancels itself.
    """
    task = unlisted(work)
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        task.cancel()
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            await asyncio.wait({task}, timeout=UNWINDS)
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
    """Run a user's ``work`` in a thread, with the context of the caller. Raises Raised.

    A thread cannot be stopped. When the current task is cancelled meanwhile, ``left`` is called, if given, with the
    future of the thread: when it returns True, the cancellation goes on only after the thread has ended.
    """
    here = contextvars.copy_context()
    loop = asyncio.get_running_loop()
    if threads is None:
        return await loop.run_in_executor(None, here.run, _caught, work)
    call = ThreadCall(partial(_caught, work))
    try:
        future = threads.submit(here.run, call)
    except RuntimeError as error:
        if "new thread" not in str(error):
            raise
        # The call stays in the queue of the threads that are there, and is not to begin.
        call.abandon()
        raise Raised(Refuse(f"{error}, as this process or machine has too many", retry_after=FULL)) from None
    try:
        answer = asyncio.wrap_future(future)
        if answer.done():
            # Python 3.14 goes on at once where the thread is done: its chunks and its progress still wait on the loop.
            answer.exception()
            await asyncio.sleep(0)
        return await answer
    except asyncio.CancelledError:
        call.abandon()
        if left is not None and not future.done() and not future.cancel() and left(future):
            await end_of(future)
        raise


def _caught(work: Callable[[], Any]) -> Any:
    here = os.getpid()
    own_decimals()
    try:
        result = work()
    except BaseException as error:
        end_a_fork(here, error)
        raise Raised(error) from None
    end_a_fork(here)
    return result


def end_a_fork(here: int, error: BaseException | None = None) -> None:
    """End this process at once unless its id is ``here``, where a user's function was called:
    else it is a fork that returned.

    It ends as any program does: with the code of a SystemExit, or with 1 and a traceback on stderr.
    """
    if os.getpid() == here:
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
    """Wait for the end of a thread's work, whatever its outcome is."""
    ended, loop = asyncio.Event(), asyncio.get_running_loop()

    def tell(_: Future[Any]) -> None:
        try:
            loop.call_soon_threadsafe(ended.set)
        except RuntimeError:
            # The loop is closed: nobody waits any more.
            return

    future.add_done_callback(tell)
    await ended.wait()


def _running() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


# -- groups


def single_error(error: BaseException) -> BaseException:
    """The one error in a group that holds no other, however deep; else ``error`` itself."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
