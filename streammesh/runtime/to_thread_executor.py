"""The threads for `asyncio.to_thread` in an agent: calls that handlers leave behind there hold up no others."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any
from weakref import ref

#: Calls at a time that somebody waits for. asyncio itself has six on a small machine.
THREADS = 256

_log = logging.getLogger("streammesh.agent")


class LoopThreads(ThreadPoolExecutor):
    """A pool with one more thread for each call that runs on though it was cancelled."""

    def __init__(self) -> None:
        super().__init__(THREADS, "asyncio")
        self._open: set[Future[Any]] = set()
        self._left: set[Future[Any]] = set()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """As that of any pool."""
        self._max_workers = THREADS + len(self._left)
        # Python 3.11 counts calls that have ended as idle threads, and would begin no new one.
        while len(self._open) >= len(self._threads) and self._idle_semaphore.acquire(blocking=False):
            pass
        future = super().submit(function, *args, **kwargs)
        self._open.add(future)
        future.add_done_callback(self._open.discard)
        # Weakly: a future that refers to itself keeps its result until the collector comes.
        future.cancel = partial(self._cancel, ref(future))  # type: ignore[method-assign]
        return future

    def _cancel(self, known: ref[Future[Any]]) -> bool:
        future = known()
        if future is None or Future.cancel(future):
            return True
        if not future.done():
            self._left.add(future)
            future.add_done_callback(self._left.discard)
            warn_of_left(len(self._left))
        return False


def warn_of_left(count: int) -> None:
    """Log that ``count`` calls are left behind now, each time that their number has doubled."""
    if count >= 4 and count.bit_count() == 1:
        _log.warning(
            "%d calls in threads (asyncio.to_thread) go on though nobody waits for them any more, and each keeps its "
            "thread; give such a call a time limit of its own",
            count,
        )
