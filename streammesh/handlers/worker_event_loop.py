"""The event loop of a worker process. It stays from task to task: a client at the top of a module has connections that
belong to it."""

from __future__ import annotations

import asyncio
import atexit
import sys
import time
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.thread import _threads_queues
from functools import cache
from typing import Any, cast

from streammesh.functions.guarded_call import UNWINDS

__all__ = ["allow_own_loop", "is_loop_lost", "run_on_loop"]


@cache
def _loop() -> Any:
    loop = asyncio.new_event_loop()
    atexit.register(loop.close)
    return loop


def run_on_loop(work: Coroutine[Any, Any, Any]) -> Any:
    """As `asyncio.run`, which would also wait for every task and thread that the handler has left behind. They have a
    moment to end; a thread that goes on after that is found by `busy_threads`."""
    loop, threads = _loop(), ThreadPoolExecutor(thread_name_prefix="asyncio")
    loop.set_default_executor(threads)
    try:
        asyncio.set_event_loop(loop)
        return loop.run_until_complete(work)
    finally:
        clean = False
        try:
            clean = _clear(loop)
        finally:
            asyncio.set_event_loop(None)
            if not clean:
                atexit.unregister(loop.close)
                loop.close()
            _end_threads(threads)


def is_loop_lost() -> bool:
    """Whether a handler has left the loop in a state of no use: clients at the top of modules are lost with it."""
    return bool(_loop.cache_info().currsize and _loop().is_closed())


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
    had_tasks = bool(asyncio.all_tasks(loop))
    loop.run_until_complete(_end_tasks())
    if had_tasks or asyncio.all_tasks(loop):
        return False
    loop.set_exception_handler(None)
    if not hasattr(loop, "_scheduled"):
        # The application has chosen another loop than asyncio's own, which tells no more.
        return True
    loop._asyncgens_shutdown_called = False
    for timer in loop._scheduled:
        timer.cancel()
    # Such as the socket of a server.
    watched = set(loop._selector.get_map()) - {loop._ssock.fileno(), *loop._transports}
    return not (watched or loop._signal_handlers or loop._executor_shutdown_called)


async def _end_tasks() -> None:
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    if left:
        await asyncio.wait(left, timeout=UNWINDS)
    await asyncio.wait({asyncio.create_task(asyncio.get_running_loop().shutdown_asyncgens())}, timeout=UNWINDS)


def _end_threads(threads: ThreadPoolExecutor) -> None:
    threads.shutdown(wait=False)
    end = time.monotonic() + UNWINDS
    for thread in threads._threads:
        thread.join(max(0.0, end - time.monotonic()))
        if thread.is_alive():
            cast("dict[Any, Any]", _threads_queues).pop(thread, None)
