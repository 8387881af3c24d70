"""A short-lived read cache that the viewers of the web console share.

A cache miss is fetched immediately, and the same call refreshes every recently used entry. Ten viewers therefore cost
as much as one, and nothing is fetched once they have left.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from streammesh.store.server_of_key import key_in

MAX_AGE_S = 1.0
#: How long an entry keeps being refreshed after its last use.
KEEP_WARM_S = 6.0

#: Commands that only read.
READS = frozenset(
    (
        *("EXISTS", "GET", "HEXISTS", "HGET", "HGETALL", "HKEYS", "HLEN", "HMGET", "HVALS", "LLEN", "LRANGE", "PTTL"),
        *("SCARD", "SISMEMBER", "SMEMBERS", "SMISMEMBER", "SRANDMEMBER", "SSCAN", "TIME", "TYPE", "XINFO", "XLEN"),
        *("XPENDING", "XRANGE", "XREVRANGE", "ZCARD", "ZCOUNT", "ZLEXCOUNT", "ZRANGE", "ZSCORE"),
    )
)
#: A shard prefix and the arguments of a command or of a `look` script query.
Read = tuple[str, tuple[str, ...]]


def as_read(command: Sequence[Any], home: str) -> Read:
    """Convert a command to a `Read`. A command without a key goes to the shard with the prefix ``home``."""
    key = key_in(command)
    return f"{key.partition('}')[0]}}}:" if key else home, tuple(map(str, command))


@dataclass(slots=True)
class _CachedReply:
    """A reply with the monotonic times when it was fetched and last used."""

    reply: Any = None
    at: float = float("-inf")
    wanted: float = 0.0


class SharedReads:
    """Caches the replies of ``ask``, which takes many reads and returns one reply for each."""

    def __init__(self, ask: Callable[[Sequence[Read]], Awaitable[Sequence[Any]]]) -> None:
        self._ask = ask
        self._cache: dict[Read, _CachedReply] = {}
        self._refresh_task: asyncio.Task[None] | None = None

    async def read(self, reads: Sequence[Read]) -> list[Any]:
        """Return replies that are at most `MAX_AGE_S` old. Raises the errors of ``ask``."""
        started_at = time.monotonic()
        while True:
            entries = [self._cache.setdefault(read, _CachedReply()) for read in reads]
            for entry in entries:
                entry.wanted = time.monotonic()
            if all(entry.at >= started_at - MAX_AGE_S for entry in entries):
                return [entry.reply for entry in entries]
            if self._refresh_task is None:
                self._refresh_task = asyncio.create_task(self._refresh())
                # Retrieve the exception, because all waiters may have been cancelled.
                self._refresh_task.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.shield(self._refresh_task)

    async def _refresh(self) -> None:
        try:
            # Let concurrent readers join. Some of them start tasks first, which takes several loop iterations.
            for _ in range(5):
                await asyncio.sleep(0)
            now = time.monotonic()
            self._cache = {read: entry for read, entry in self._cache.items() if entry.wanted > now - KEEP_WARM_S}
            stale = {read: entry for read, entry in self._cache.items() if entry.at < now - MAX_AGE_S / 2}
            for cached, reply in zip(stale.values(), await self._ask(list(stale)), strict=True):
                cached.reply, cached.at = reply, now
        finally:
            self._refresh_task = None

    def forget(self) -> None:
        """Clear the cache after a write."""
        self._cache.clear()


#: The cache that the current task reads through, if any.
SHARED: ContextVar[SharedReads | None] = ContextVar("shared", default=None)
