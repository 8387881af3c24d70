"""Coalesces concurrent calls into few round trips.

The first call is sent on the next event loop iteration, together with all others that are ready by then. Calls that
arrive in the meantime form the next batch. There is no timer, so a lone caller waits for only one iteration.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Generic, TypeVar

from streammesh.errors import ConfigError, ServerFull, StoreUnavailable
from streammesh.runtime.protected_tasks import background_task
from streammesh.store.fork_and_loop_guard import ProcessGuard
from streammesh.store.patience import KnownOutage, in_agent
from streammesh.wire.work_key import in_handler

Item = TypeVar("Item")
Result = TypeVar("Result")

#: The smallest batch that is worth splitting into two round trips.
SPLIT_THRESHOLD = 40
#: Set while an item is sent outside any batch, in the context of its caller.
sent_alone = ContextVar("streammesh_sent_alone", default=False)


class Batch(Generic[Item, Result]):
    """Batches items for ``send``, which takes a list and returns one result per item. Bound to one event loop.

    ``limit`` caps the items per round trip. ``heaviest`` caps their total size in bytes, as measured by ``weight``.
    If a batch fails for a reason other than the server, its items are sent again in smaller batches, so that one bad
    item fails alone. ``send`` must therefore be safe to repeat.

    With ``halves``, a large first batch is split in two. If callers return as soon as they have a result, one half then
    runs while the server handles the other.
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
        self._guard = ProcessGuard()
        self._waiting: list[tuple[Item, asyncio.Future[Result]]] = []
        self._drainer: asyncio.Task[None] | None = None

    async def put(self, item: Item) -> Result:
        """Send ``item`` in the next batch and return its result. Raises the errors of ``send``."""
        # Check before changing any state. In another process or loop, the item would never be sent.
        self._guard.check()
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        try:
            if self._busy:
                self._waiting.append((item, future))
                return await future
            self._busy = True
            try:
                # Let the other ready callers join. Otherwise one always goes ahead alone, and batches keep shrinking.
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
        except ServerFull:
            if not in_handler():
                raise
        except StoreUnavailable as error:
            if not (isinstance(error.__cause__, KnownOutage) and in_agent()):
                raise
        # Unlike the clients that shared the batch, a handler may write to a full server, and waits during an outage.
        token = sent_alone.set(True)
        try:
            return (await self._send([item]))[0]
        finally:
            sent_alone.reset(token)

    def _take(self, *, first: bool) -> list[tuple[Item, asyncio.Future[Result]]]:
        count = len(self._waiting)
        count = min(count // 2 if first and self._halves and count >= SPLIT_THRESHOLD else count, self._limit)
        if self._weight:
            size = 0
            for n in range(count):
                size += self._weight(self._waiting[n][0])
                if size > self._heaviest and n:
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
        """Send a batch. If it fails for a reason other than the server, retry each half separately."""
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
