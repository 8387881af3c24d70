"""The threads in which an agent's plain functions answer messages, vote and bid."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from streammesh.runtime.guarded_call import call_function

#: Messages that one agent handles at once, whatever its tasks do.
MAIL_SLOTS = 64
#: Threads that may go on after their messages were given up, before they take slots.
LEFT = 192


class MessageThreads:
    """The message threads of the agent ``me``. A thread cannot be stopped: one that nobody waits for any more is left
    behind."""

    def __init__(self, me: str) -> None:
        self._threads = ThreadPoolExecutor(MAIL_SLOTS + LEFT, thread_name_prefix=f"{me} messages")
        #: Calls whose threads are running, and those of them that were given up.
        self._at_work: set[object] = set()
        self._given_up: set[object] = set()

    async def call(
        self,
        function: Callable[..., Any],
        *args: Any,
        left: Callable[[], bool] | None = None,
        finish: Callable[[Any], Any] = lambda answer: answer,
    ) -> Any:
        """Call a user's function for a message, as `call_function` does: an ``async def`` on the loop,
        any other here.
        """
        if inspect.iscoroutinefunction(function):
            return await call_function(function, *args, finish=finish)
        me = object()

        def work() -> Any:
            self._at_work.add(me)
            try:
                return function(*args)
            finally:
                self._at_work.discard(me)

        try:
            return await call_function(work, threads=self._threads, left=left, finish=finish)
        except asyncio.CancelledError:
            self._given_up.add(me)
            raise

    @property
    def spare(self) -> bool:
        """Whether one more thread may be left behind without taking a slot."""
        self._given_up &= self._at_work
        return len(self._given_up) < LEFT

    def close(self) -> None:
        """Close the threads; calls that still run end with the process."""
        self._threads.shutdown(wait=False, cancel_futures=True)
