"""The executor behind `asyncio.to_thread` in an agent. Abandoned calls do not use up its threads."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any
from weakref import ref

#: Concurrent calls, not counting abandoned ones. asyncio's default is only six on a small machine.
THREADS = 256

_log = logging.getLogger("streammesh.agent")


class LoopThreads(ThreadPoolExecutor):
    """A thread pool that grows by one thread for each call that was cancelled but is still running."""

    def __init__(self) -> None:
        super().__init__(THREADS, "asyncio")
        self._unfinished: set[Future[Any]] = set()
        self._abandoned: set[Future[Any]] = set()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Submit a call, and track it if it is cancelled while running."""
        self._max_workers = THREADS + len(self._abandoned)
        # Python 3.11 counts finished calls as idle threads, and would not start a new thread.
        while len(self._unfinished) >= len(self._threads) and self._idle_semaphore.acquire(blocking=False):
            pass
        future = super().submit(function, *args, **kwargs)
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        # A reference cycle would keep the result alive until the next garbage collection.
        future.cancel = partial(self._cancel, ref(future))  # type: ignore[method-assign]
        return future

    def _cancel(self, future_ref: ref[Future[Any]]) -> bool:
        future = future_ref()
        if future is None or Future.cancel(future):
            return True
        if not future.done():
            self._abandoned.add(future)
            future.add_done_callback(self._abandoned.discard)
            warn_abandoned_calls(len(self._abandoned))
        return False


def warn_abandoned_calls(count: int) -> None:
    """Log the number of abandoned calls each time it doubles."""
    if count >= 4 and count.bit_count() == 1:
        _log.warning(
            "%d cancelled asyncio.to_thread calls are still running, and each occupies a thread; give such calls "
            "their own timeout",
            count,
        )
