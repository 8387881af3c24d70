"""Runs the calls of one event loop in a thread pool, with few thread switches.

Submitting each call to the pool costs two futures, several locks and a wakeup of the loop. Here a thread keeps taking
calls while any are waiting, and one wakeup delivers all the results that are ready.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Any

from streammesh.runtime.guarded_call import ThreadCall, call_guarded, too_many_threads


class _QueuedCall(ThreadCall):
    """A call with its outcome. ``ended`` is completed on the loop once ``result`` or ``error`` is set."""

    __slots__ = ("ended", "error", "result")

    ended: asyncio.Future[None]
    error: BaseException | None
    result: Any


class ThreadQueue:
    """Runs calls in ``threads``. No call waits for another one while the pool can provide a thread."""

    def __init__(self, threads: Executor) -> None:
        self._threads = threads
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_QueuedCall] = deque()
        self._finished: deque[_QueuedCall] = deque()
        #: Whether a thread is about to read `_waiting`, and whether the loop is about to read `_finished`. The reader
        #: clears its flag first, so a race causes at most a needless wakeup.
        self._thread_requested = self._delivery_requested = False

    async def call(self, work: Callable[[], Any], left: Callable[[asyncio.Future[None]], bool]) -> Any:
        """Run ``work`` in a thread with the caller's context variables. Raises Raised.

        A thread cannot be stopped. If the current task is cancelled while ``work`` runs, ``left`` is called with a
        future for its end. If that returns True, the cancellation propagates only after the end.
        """
        call = _QueuedCall(partial(contextvars.copy_context().run, call_guarded, work))
        call.ended, call.error = self._loop.create_future(), None
        self._waiting.append(call)
        if not self._thread_requested:
            self._request_thread()
        try:
            await call.ended
            if call.error is not None:
                raise call.error
            return call.result
        except asyncio.CancelledError:
            call.abandon()
            if call.thread is not None:
                call.ended = self._loop.create_future()
                if left(call.ended):
                    await asyncio.wait({call.ended})
            raise
        finally:
            # The error's traceback refers to the call. That cycle would keep the payload until the next collection.
            call.error = None

    def _request_thread(self) -> None:
        self._thread_requested = True
        try:
            self._threads.submit(self._work)
        except RuntimeError as error:
            self._thread_requested = False
            while call := self._next():
                call.error = too_many_threads(error) if "new thread" in str(error) else RuntimeError(*error.args)
                self._finish(call)

    def _next(self) -> _QueuedCall | None:
        try:
            return self._waiting.popleft()
        except IndexError:
            return None

    def _work(self) -> None:
        self._thread_requested = False
        while call := self._next():
            # This call may block, so the remaining ones need another thread.
            if self._waiting and not self._thread_requested:
                self._request_thread()
            try:
                call.result = call()
            except BaseException as error:
                call.error = error
            self._finish(call)

    def _finish(self, call: _QueuedCall) -> None:
        self._finished.append(call)
        if not self._delivery_requested:
            self._delivery_requested = True
            # If the loop is closed, nothing is waiting.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        self._delivery_requested = False
        # Calls that finish in the meantime request another delivery.
        for _ in range(len(self._finished)):
            ended = self._finished.popleft().ended
            if not ended.done():
                ended.set_result(None)
