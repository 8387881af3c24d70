"""The thread pool for synchronous message handlers, voters and bid functions."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

from streammesh.handlers.lifespan import use_of
from streammesh.runtime.guarded_call import call_function
from streammesh.runtime.handler_threads import thread_pool

#: The number of messages that an agent handles concurrently, independent of its task slots.
MAIL_SLOTS = 64
#: Beyond this number, abandoned threads keep occupying their slots.
MAX_ABANDONED_THREADS = 192


class MessageThreads:
    """Runs message functions in threads. A thread cannot be stopped, so a cancelled call's thread is abandoned."""

    def __init__(self, me: str) -> None:
        self._threads = thread_pool(MAIL_SLOTS + MAX_ABANDONED_THREADS, f"{me} messages")
        self._running: set[object] = set()
        self._abandoned: set[object] = set()

    async def call(
        self,
        function: Callable[..., Any],
        *args: Any,
        left: Callable[[], bool] | None = None,
        finish: Callable[[Any], Any] = lambda answer: answer,
    ) -> Any:
        """Call a user's function with `call_function`: coroutines on the event loop, other functions in this pool."""
        if inspect.iscoroutinefunction(function):
            async with use_of(function):
                return await call_function(function, *args, finish=finish)
        token = object()

        def work() -> Any:
            self._running.add(token)
            try:
                return function(*args)
            finally:
                self._running.discard(token)

        try:
            async with use_of(function):
                return await call_function(work, threads=self._threads, left=left, finish=finish)
        except asyncio.CancelledError:
            self._abandoned.add(token)
            raise

    @property
    def spare(self) -> bool:
        """Whether another thread can be abandoned without occupying a slot."""
        self._abandoned &= self._running
        return len(self._abandoned) < MAX_ABANDONED_THREADS

    def close(self) -> None:
        """Shut down the pool without waiting. Running calls end when the process exits."""
        self._threads.shutdown(wait=False, cancel_futures=True)
