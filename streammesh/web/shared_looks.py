"""Reads of the mesh that all open pages share: ten tabs cost what one costs, and closed ones cost nothing."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

T = TypeVar("T")

#: The share of the time that one kind of read may take: a slow one is repeated less often.
SHARE = 0.1
#: Seconds that a page waits for a new result where it has an older one, or can do without.
MOMENT = 0.25
#: Seconds for which an outdated result is kept.
OLD = 60
#: The most results that are kept.
KEPT = 500


@dataclass(slots=True)
class _Look:
    """A read that goes on, or its result, which is good until a moment of the monotonic clock; and the one before."""

    reading: asyncio.Task[Any]
    before: asyncio.Task[Any] | None = None
    until: float = float("inf")


class SharedLooks:
    """Keeps what was read for a moment; whoever asks while a read goes on waits for that one."""

    def __init__(self) -> None:
        self._looks: dict[Hashable, _Look] = {}

    async def get(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float = 1.0) -> T:
        """The result of ``read``, at most ``seconds`` old, or older where it takes long. Raises what it raises."""
        look = self._look(key, read, seconds)
        if look.before is not None and not await _soon(look.reading):
            return cast(T, look.before.result())
        # A browser that goes away takes the answer from nobody else.
        return cast(T, await asyncio.shield(look.reading))

    def begin(self, key: Hashable, read: Callable[[], Awaitable[Any]], seconds: float) -> None:
        """Read now what somebody asks for in a moment."""
        self._look(key, read, seconds)

    async def soon(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float) -> T | None:
        """The same for a part that a page can do without: None where there is no result yet."""
        look = self._look(key, read, seconds)
        if await _soon(look.reading):
            return cast(T, look.reading.result())
        return cast(T, look.before.result()) if look.before is not None else None

    def _look(self, key: Hashable, read: Callable[[], Awaitable[Any]], seconds: float) -> _Look:
        look = self._looks.get(key)
        if look is None or look.until <= time.monotonic():
            last = look.reading if look and not look.reading.cancelled() and not look.reading.exception() else None
            self._tidy()
            look = self._looks[key] = _Look(asyncio.create_task(self._timed(key, read, seconds)), last)
            # Its error may find nobody any more who waits for it.
            look.reading.add_done_callback(lambda done: done.cancelled() or done.exception())
        return look

    async def _timed(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float) -> T:
        began = time.monotonic()
        try:
            return await read()
        finally:
            now = time.monotonic()
            look = self._looks.get(key)
            if look is not None and look.reading is asyncio.current_task():
                look.until = now + max(seconds, (now - began) / SHARE)

    def forget(self) -> None:
        """Read everything anew: somebody has changed something."""
        self._looks.clear()

    async def close(self) -> None:
        """End the reads that go on."""
        reading = [look.reading for look in self._looks.values()]
        for one in reading:
            one.cancel()
        await asyncio.gather(*reading, return_exceptions=True)
        self._looks.clear()

    def _tidy(self) -> None:
        now = time.monotonic()
        for key in [key for key, look in self._looks.items() if look.until + OLD <= now]:
            del self._looks[key]
        while len(self._looks) >= KEPT:
            del self._looks[next(iter(self._looks))]


async def _soon(reading: asyncio.Task[Any]) -> bool:
    """Whether it ends within a moment."""
    done, _ = await asyncio.wait({reading}, timeout=MOMENT)
    return bool(done)
