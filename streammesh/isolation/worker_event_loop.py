"""The event loop of a worker process. It stays from task to task: a client at the top of a module has connections that
belong to it, a cache has timers there, and an open ``asynccontextmanager`` its generator."""

from __future__ import annotations

import asyncio
import atexit
import gc
import sys
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.thread import _threads_queues
from contextlib import closing
from functools import cache, partial
from typing import Any, cast
from weakref import WeakSet

from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S

#: The async generators that have outlived a task.
_kept: WeakSet[Any] = WeakSet()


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


class _InUse:
    """Within it the loop is the current one, and has threads; these have a moment to end afterwards. It is no
    generator: Python would set the traceback of an error that leaves it, and a frozen dataclass refuses that."""

    def __init__(self, loop: Any) -> None:
        self._loop = loop
        self._threads = ThreadPoolExecutor(thread_name_prefix="asyncio")

    def __enter__(self) -> None:
        # The module may have left one running, as the sync client of Playwright does.
        self._other = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        self._loop.set_default_executor(self._threads)
        asyncio.set_event_loop(self._loop)

    def __exit__(self, *_: object) -> None:
        asyncio.set_event_loop(None)
        asyncio._set_running_loop(self._other)
        _end_threads(self._threads)


def run_on_loop(work: Coroutine[Any, Any, Any]) -> Any:
    """As `asyncio.run`, which would also wait for every task and thread that the handler has left behind. They have a
    moment to end; a thread that goes on after that is found by `busy_threads`."""
    loop = _loop()
    with _InUse(loop):
        try:
            # Timers that became due between two tasks: the handler finds the state that they leave.
            loop.run_until_complete(asyncio.sleep(0))
            return loop.run_until_complete(work)
        finally:
            _clear_or_close(loop)


def _clear_or_close(loop: Any) -> None:
    clean = False
    try:
        clean = _clear(loop)
    finally:
        if not clean:
            _close(loop)


def is_loop_lost() -> bool:
    """Whether a handler has left the loop in a state of no use: clients at the top of modules are lost with it."""
    return bool(_loop.cache_info().currsize and _loop().is_closed())


def close_dropped_generators() -> None:
    """After a task, once its error is gone: close the async generators that only this error or a cycle has held. They
    may hold a lock or a transaction, and the loop stands still until the next task."""
    if not _loop.cache_info().currsize or (loop := _loop()).is_closed():
        return
    begun = [one for one in getattr(loop, "_asyncgens", ()) if one.ag_frame is not None and one not in _kept]
    _kept.update(begun)
    if begun:
        del begun
        gc.collect()
    # Python has asked the loop to close those that were freed.
    if getattr(loop, "_ready", True):
        with _InUse(loop):
            _clear_or_close(loop)


def has_timers() -> bool:
    """Whether tasks have left timers, which fire beside the next one."""
    return bool(_loop.cache_info().currsize and any(not one.cancelled() for one in getattr(_loop(), "_scheduled", ())))


def allow_own_loop() -> None:
    """Let `asyncio.get_event_loop()` make a loop for the next plain def, as in a fresh process: Python refuses that
    once anybody has set one, as `asyncio.run` does. From 3.14 on it makes none."""
    if sys.version_info < (3, 14):
        state: Any = getattr(asyncio.get_event_loop_policy(), "_local", None)
        if state is not None and (state._loop is None or state._loop.is_closed()):
            state._loop, state._set_called = None, False


def _clear(loop: Any) -> bool:
    """End what a handler has left on the loop; False where the loop is of no use for the next one."""
    loop.set_task_factory(None)
    # A client whose tasks are cancelled would hang on this loop.
    if loop.run_until_complete(_end_tasks()) or asyncio.all_tasks(loop):
        return False
    loop.set_exception_handler(None)
    if not hasattr(loop, "_scheduled"):
        # The application has chosen another loop than asyncio's own, which tells no more.
        return True
    for timer in loop._scheduled:
        if not timer.cancelled() and getattr(timer._callback, "func", None) is not _of_an_earlier_task:
            timer._callback = partial(_of_an_earlier_task, timer._callback)
    # Such as the socket of a server.
    watched = set(loop._selector.get_map()) - {loop._ssock.fileno(), *loop._transports}
    return not (watched or loop._signal_handlers or loop._executor_shutdown_called or loop._asyncgens_shutdown_called)


def _of_an_earlier_task(callback: Callable[..., object], *args: Any) -> None:
    """Call the callback of a timer. It may not end the task that is at work now, by an exit or by stopping the loop."""
    loop: Any = asyncio.get_running_loop()
    stopping = loop._stopping
    try:
        callback(*args)
    except (SystemExit, KeyboardInterrupt) as error:
        loop.call_exception_handler({"message": "A timer of an earlier task failed", "exception": error})
    finally:
        loop._stopping = stopping


async def _end_tasks() -> bool:
    """Cancel the tasks that are left; True where there were any. Those that close an async generator may finish."""
    if ending := {task for task in asyncio.all_tasks() if type(task.get_coro()).__name__ == "async_generator_athrow"}:
        await asyncio.wait(ending, timeout=CANCEL_TIMEOUT_S)
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    if left:
        await asyncio.wait(left, timeout=CANCEL_TIMEOUT_S)
    return bool(left)


def _end_threads(threads: ThreadPoolExecutor) -> None:
    threads.shutdown(wait=False)
    end = time.monotonic() + CANCEL_TIMEOUT_S
    for thread in threads._threads:
        thread.join(max(0.0, end - time.monotonic()))
        if thread.is_alive():
            cast("dict[Any, Any]", _threads_queues).pop(thread, None)
