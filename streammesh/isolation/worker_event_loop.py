"""The event loop of a worker process.

It persists between tasks, because module-level clients, caches and open async context managers are bound to it.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import sys
import time
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures.thread import _threads_queues
from contextlib import closing
from functools import cache, partial
from typing import Any, cast
from weakref import WeakSet

from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S
from streammesh.wire.lineage import in_this_attempt

#: Async generators that have already survived a task.
_kept: WeakSet[Any] = WeakSet()
#: The loop, once lifespans own what is left on it.
_shared: WeakSet[Any] = WeakSet()


@cache
def _loop() -> Any:
    loop = asyncio.new_event_loop()
    atexit.register(_close, loop)
    return loop


def _close(loop: Any) -> None:
    if not loop.is_closed():
        with closing(loop), _InUse(loop):
            loop.run_until_complete(
                asyncio.wait({loop.create_task(loop.shutdown_asyncgens())}, timeout=CANCEL_TIMEOUT_S)
            )


class _AttemptThreads(ThreadPoolExecutor):
    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(in_this_attempt(partial(function, *args, **kwargs)))


class _InUse:
    """Makes the loop current and gives it a thread pool, which is shut down on exit.

    This is not a `contextmanager`, which would set the traceback of a propagating error. Frozen dataclass exceptions
    reject that.
    """

    def __init__(self, loop: Any) -> None:
        self._loop = loop
        self._threads = _AttemptThreads(thread_name_prefix="asyncio")

    def __enter__(self) -> None:
        # The module may have left a loop running, as Playwright's sync client does.
        self._other = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        self._loop.set_default_executor(self._threads)
        asyncio.set_event_loop(self._loop)

    def __exit__(self, *_: object) -> None:
        asyncio.set_event_loop(None)
        asyncio._set_running_loop(self._other)
        _end_threads(self._threads)


def run_on_loop(work: Coroutine[Any, Any, Any]) -> Any:
    """Work like `asyncio.run`, but wait only briefly for leftover tasks and threads. `busy_threads` finds the rest."""
    loop = _loop()
    earlier = asyncio.all_tasks(loop) if loop in _shared else None
    with _InUse(loop):
        try:
            # Run timers that became due between tasks before the handler starts.
            loop.run_until_complete(asyncio.sleep(0))
            return loop.run_until_complete(work)
        except BaseException:
            if earlier is not None:
                # The other tasks of a failed `gather` would use the resource during the next call.
                loop.run_until_complete(_end_tasks(earlier))
            raise
        finally:
            _clear_or_close(loop)


def keep_background_work() -> None:
    """Let asyncio tasks and descriptors outlive a handler from now on, because a resource may own them."""
    _shared.add(_loop())


def _clear_or_close(loop: Any) -> None:
    if loop in _shared:
        return
    clean = False
    try:
        clean = _clear(loop)
    finally:
        if not clean:
            _close(loop)


def is_loop_lost() -> bool:
    """Return whether a handler left the loop unusable, which also breaks module-level clients."""
    return bool(_loop.cache_info().currsize and _loop().is_closed())


def close_dropped_generators() -> None:
    """Close async generators that were kept alive only by the task's exception or by a reference cycle.

    They may hold a lock or a transaction, and the loop does not run again until the next task.
    """
    if not _loop.cache_info().currsize or (loop := _loop()).is_closed() or loop in _shared:
        return
    suspended = [
        generator
        for generator in getattr(loop, "_asyncgens", ())
        if generator.ag_frame is not None and generator not in _kept
    ]
    _kept.update(suspended)
    if suspended:
        del suspended
        gc.collect()
    # Garbage collection has scheduled the freed generators for closing.
    if getattr(loop, "_ready", True):
        with _InUse(loop):
            _clear_or_close(loop)


def has_timers() -> bool:
    """Return whether earlier tasks left timers that would fire during the next task."""
    return bool(
        _loop.cache_info().currsize and any(not timer.cancelled() for timer in getattr(_loop(), "_scheduled", ()))
    )


def allow_own_loop() -> None:
    """Let `asyncio.get_event_loop()` create a loop for the next plain function, as it would in a fresh process.

    Python stops doing so once a loop has been set, for example by `asyncio.run`. Python 3.14 never creates one.
    """
    if sys.version_info < (3, 14):
        state: Any = getattr(asyncio.get_event_loop_policy(), "_local", None)
        if state is not None and (state._loop is None or state._loop.is_closed()):
            state._loop, state._set_called = None, False


def _clear(loop: Any) -> bool:
    """Clean up what a handler left on the loop. Return False if the loop cannot be reused."""
    loop.set_task_factory(None)
    # A client whose background tasks were cancelled would hang on this loop.
    if loop.run_until_complete(_end_tasks()) or asyncio.all_tasks(loop):
        return False
    loop.set_exception_handler(None)
    if not hasattr(loop, "_scheduled"):
        # Third-party loops cannot be inspected further.
        return True
    for timer in loop._scheduled:
        if not timer.cancelled() and getattr(timer._callback, "func", None) is not _run_leftover_timer:
            timer._callback = partial(_run_leftover_timer, timer._callback)
    # Look for leftover descriptors, such as a server socket.
    watched = set(loop._selector.get_map()) - {loop._ssock.fileno(), *loop._transports}
    return not (watched or loop._signal_handlers or loop._executor_shutdown_called or loop._asyncgens_shutdown_called)


def _run_leftover_timer(callback: Callable[..., object], *args: Any) -> None:
    """Run an earlier task's timer without letting it exit the process or stop the loop."""
    loop: Any = asyncio.get_running_loop()
    stopping = loop._stopping
    try:
        callback(*args)
    except (SystemExit, KeyboardInterrupt) as error:
        loop.call_exception_handler({"message": "A timer of an earlier task failed", "exception": error})
    finally:
        loop._stopping = stopping


async def _end_tasks(spared: Collection[Any] = ()) -> bool:
    """Cancel leftover tasks and return whether there were any. Tasks that are closing a generator may finish first."""
    if ending := {task for task in asyncio.all_tasks() if type(task.get_coro()).__name__ == "async_generator_athrow"}:
        await asyncio.wait(ending, timeout=CANCEL_TIMEOUT_S)
    remaining = asyncio.all_tasks() - {asyncio.current_task(), *spared}
    for task in remaining:
        task.cancel()
    if remaining:
        await asyncio.wait(remaining, timeout=CANCEL_TIMEOUT_S)
    return bool(remaining)


def _end_threads(threads: ThreadPoolExecutor) -> None:
    threads.shutdown(wait=False)
    end = time.monotonic() + CANCEL_TIMEOUT_S
    for thread in threads._threads:
        thread.join(max(0.0, end - time.monotonic()))
        if thread.is_alive():
            cast("dict[Any, Any]", _threads_queues).pop(thread, None)
