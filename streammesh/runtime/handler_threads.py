"""Creates the thread pools that run user code, so that a call that hangs does not block the application's exit."""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any

#: Python 3.15 waits for every thread that did not start as a daemon. On earlier versions, `host_exit` detaches
#: running threads instead, which also works for those of anyio and of the application's default executor.
NEEDS_DAEMONS = sys.version_info >= (3, 15)


def thread_pool(size: int, name: str) -> Executor:
    """Return a pool for the agent on the running loop. `forced_exit` ends an agent that owns its process."""
    if NEEDS_DAEMONS and hasattr(asyncio.get_running_loop(), "hosts_agents"):
        return DaemonPool(size, name)
    return ThreadPoolExecutor(size, name)


class DaemonPool(Executor):
    """Runs calls in up to ``size`` daemon threads. Python joins a ThreadPoolExecutor's threads, even daemons."""

    def __init__(self, size: int, name: str) -> None:
        self._size, self._name = size, name
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._unfinished: set[Future[Any]] = set()
        self._lock = threading.Lock()
        #: Lets the threads exit, at the latest when the pool is garbage.
        self._close = weakref.finalize(self, self._calls.put, None)

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Queue a call, and start a thread if none is idle. Raises RuntimeError if the call will not run."""
        future: Future[Any] = Future()
        with self._lock:
            if not self._close.alive:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if (count := len(self._threads)) < self._size and count <= len(self._unfinished):
                thread = threading.Thread(target=_work, args=(self._calls,), name=f"{self._name}_{count}", daemon=True)
                thread.start()
                self._threads.append(thread)
            self._unfinished.add(future)
            future.add_done_callback(self._unfinished.discard)
            self._calls.put(partial(_complete, future, partial(function, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Let each thread exit when no call is left."""
        with self._lock:
            self._close()
        for future in [*self._unfinished] if cancel_futures else ():
            future.cancel()
        for thread in self._threads if wait else ():
            thread.join()


def _work(calls: SimpleQueue[Callable[[], None] | None]) -> None:
    # This thread stays a daemon. A thread that a handler starts copies the attribute, and would be killed at exit.
    threading.current_thread()._daemonic = False  # type: ignore[attr-defined]
    while call := calls.get():
        call()
        # An idle thread must not keep the last payload alive.
        del call
    calls.put(None)


def _complete(future: Future[Any], work: Callable[[], Any]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
