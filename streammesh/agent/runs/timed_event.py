"""An event for one waiting task, with a timeout of its own."""

from __future__ import annotations

import asyncio


class TimedEvent:
    """Says to one waiting task that something has happened. An `asyncio.Event` under a timeout costs more than most
    steps."""

    __slots__ = ("_happened", "_waiter")

    def __init__(self) -> None:
        self._happened = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        """Something has happened."""
        self._happened = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, seconds: float | None) -> bool:
        """Whether something has happened since the last wait, or does within ``seconds``."""
        if not self._happened:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            timer = None if seconds is None else loop.call_later(seconds, self._wake)
            try:
                await self._waiter
            finally:
                if timer is not None:
                    timer.cancel()
        happened, self._happened = self._happened, False
        return happened
