"""Coalescing: many callers, few round trips.

The first call goes out in the next turn of the event loop, with all others that were ready in this one; calls that
arrive meanwhile go out together when it returns. There is no timer: a single caller waits for one turn, and a thousand
concurrent callers share a handful of round trips.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from streammesh.errors import ConfigError, StoreUnavailable
from streammesh.runtime.protected_tasks import background_task
from streammesh.store.fork_and_loop_guard import ProcessGuard

Item = TypeVar("Item")
Result = TypeVar("Result")

#: Items that are worth two round trips.
MANY = 40


class Batch(Generic[Item, Result]):
    """Sends items through ``send``, which takes a list of items and returns a result for each, in order. It belongs to
    the event loop in which it is made.

    ``limit`` bounds the items of one round trip, ``weight`` and ``heaviest`` their bytes. An error of one item
    affects no other: items that fail together, and not because of the server, are sent again separately, so
    ``send`` has to be safe to repeat.

    With ``halves``, MANY callers that find it idle go in two round trips: where each comes again as soon as it has its
    result, one half works while the server serves the other.
    """

    def __init__(
        self,
        send: Callable[[list[Item]], Awaitable[Sequence[Result]]],
        *,
        limit: int = 500,
        weight: Callable[[Item], int] | None = None,
        heaviest: int = 4 * 1024 * 1024,
        halves: bool = False,
    ) -> None:
        self._send = send
        self._limit = limit
        self._weight = weight
        self._heaviest = heaviest
        self._halves = halves
        self._busy = False
        self._home = ProcessGuard()
        self._waiting: list[tuple[Item, asyncio.Future[Result]]] = []
        self._drainer: asyncio.Task[None] | None = None

    async def put(self, item: Item) -> Result:
        """Send ``item``, alone or together with others, and return its result; raises the errors of ``send``."""
        # First: in another process or loop nothing may change here, and nothing would send this item.
        self._home.check()
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        if self._busy:
            self._waiting.append((item, future))
            return await future
        self._busy = True
        try:
            # Callers that are ready in the same turn of the loop come along. Without this wait one of them goes ahead
            # each time, and the groups get ever smaller.
            await asyncio.sleep(0)
            if not self._waiting:
                return (await self._send([item]))[0]
            self._waiting.insert(0, (item, future))
        finally:
            if self._waiting:
                self._drainer = background_task(self._drain())
            else:
                self._busy = False
        return await future

    def _take(self, *, first: bool) -> list[tuple[Item, asyncio.Future[Result]]]:
        count = len(self._waiting)
        count = min(count // 2 if first and self._halves and count >= MANY else count, self._limit)
        if self._weight:
            bytes_ = 0
            for n in range(count):
                bytes_ += self._weight(self._waiting[n][0])
                if bytes_ > self._heaviest and n:
                    count = n
                    break
        taken, self._waiting = self._waiting[:count], self._waiting[count:]
        return taken

    async def _drain(self) -> None:
        taken: list[tuple[Item, asyncio.Future[Result]]] = []
        try:
            while self._waiting:
                taken = self._take(first=not taken)
                await self._send_all(taken)
        finally:
            self._busy = False
            for _, future in taken + self._waiting:
                if not future.done():
                    future.cancel()
            self._waiting = []

    async def _send_all(self, taken: list[tuple[Item, asyncio.Future[Result]]]) -> None:
        """Send them together. Where that fails, and not because of the server, send each half of them separately."""
        try:
            results = await self._send([item for item, _ in taken])
        except Exception as error:
            if len(taken) > 1 and not isinstance(error, StoreUnavailable | ConfigError):
                half = len(taken) // 2
                await self._send_all(taken[:half])
                await self._send_all(taken[half:])
                return
            for _, future in taken:
                if not future.done():
                    future.set_exception(error)
        else:
            for (_, future), result in zip(taken, results, strict=True):
                if not future.done():
                    future.set_result(result)
