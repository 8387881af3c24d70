"""A read cache that all open pages share, so that ten browser tabs cost Redis no more than one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

T = TypeVar("T")

#: The fraction of the time that one read may keep running. Slow reads are refreshed less often.
MAX_DUTY_CYCLE = 0.1
#: How long a page waits for a refresh if it has a stale result or the data is optional.
REFRESH_WAIT_S = 0.25
STALE_RETENTION_S = 60
MAX_ENTRIES = 500


@dataclass(slots=True)
class _CacheEntry:
    """A pending or finished read, the previous successful read, and the expiry time on the monotonic clock."""

    reading: asyncio.Task[Any]
    before: asyncio.Task[Any] | None = None
    until: float = float("inf")
    #: The seconds that the last finished read took.
    took: float = 0.0


class SharedLooks:
    """Caches reads briefly. Concurrent requests for the same key share one read."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _CacheEntry] = {}

    async def get(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float = 1.0) -> T:
        """Return the result of `read`, cached for `seconds`, or a stale result if it is slow. Exceptions propagate."""
        entry = self.begin(key, read, seconds)
        if entry.before is not None and not await _finishes_soon(entry.reading):
            return cast(T, entry.before.result())
        # A client that disconnects must not cancel the read for other clients.
        return cast(T, await asyncio.shield(entry.reading))

    async def soon(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float) -> T | None:
        """Like `get`, but return None instead of waiting for a slow first result."""
        entry = self.begin(key, read, seconds)
        if await _finishes_soon(entry.reading):
            return cast(T, entry.reading.result())
        return cast(T, entry.before.result()) if entry.before is not None else None

    def begin(self, key: Hashable, read: Callable[[], Awaitable[Any]], seconds: float) -> _CacheEntry:
        """Start the read unless its result is cached. A page calls this to prefetch what it will need shortly."""
        entry = self._entries.get(key)
        if entry is None or entry.until <= time.monotonic():
            last = entry.reading if entry and not entry.reading.cancelled() and not entry.reading.exception() else None
            # A costly list is shown on a page that does not refresh, so a stale result would stay there.
            last = None if last and getattr(last.result(), "costly", False) else last
            self._evict()
            reading = asyncio.create_task(self._timed(key, read, seconds))
            entry = self._entries[key] = _CacheEntry(reading, last, took=entry.took if entry else 0.0)
            # Retrieve the exception, in case no request is waiting for the result anymore.
            entry.reading.add_done_callback(lambda done: done.cancelled() or done.exception())
        return entry

    async def _timed(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float) -> T:
        started = time.monotonic()
        try:
            return await read()
        except Exception:
            # A call that has waited for Redis was not expensive, and its error must not outlast the outage.
            started = time.monotonic()
            raise
        finally:
            now = time.monotonic()
            entry = self._entries.get(key)
            if entry is not None and entry.reading is asyncio.current_task():
                # One slow read may have met a stalled server. An expensive read is slow each time.
                entry.until = now + max(seconds, min(entry.took, now - started) / MAX_DUTY_CYCLE)
                entry.took = now - started

    def forget(self) -> None:
        """Invalidate all cached results."""
        self._entries.clear()

    async def close(self) -> None:
        """Cancel the pending reads."""
        reading = [entry.reading for entry in self._entries.values()]
        for task in reading:
            task.cancel()
        await asyncio.gather(*reading, return_exceptions=True)
        self._entries.clear()

    def _evict(self) -> None:
        now = time.monotonic()
        for key in [key for key, entry in self._entries.items() if entry.until + STALE_RETENTION_S <= now]:
            del self._entries[key]
        while len(self._entries) >= MAX_ENTRIES:
            del self._entries[next(iter(self._entries))]


async def _finishes_soon(reading: asyncio.Task[Any]) -> bool:
    """Return whether the read finishes within `REFRESH_WAIT_S`."""
    done, _ = await asyncio.wait({reading}, timeout=REFRESH_WAIT_S)
    return bool(done)
