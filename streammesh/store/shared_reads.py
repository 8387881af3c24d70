"""Reads that many share, for pages that people look at: a reply is at most a second old, and one call brings them all.

A caller that asks for something new gets it at once. With it everything is read again that was asked for lately: so
ten viewers cost what one costs, and nobody costs anything who has gone.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from streammesh.store.server_of_key import key_in

#: Seconds for which a reply is good.
FRESH = 1.0
#: Seconds for which a read is repeated after somebody has asked for it.
AGAIN = 6.0

#: Commands that only read.
READS = frozenset(
    (
        *("EXISTS", "GET", "HEXISTS", "HGET", "HGETALL", "HKEYS", "HLEN", "HMGET", "HVALS", "LLEN", "LRANGE", "PTTL"),
        *("SCARD", "SISMEMBER", "SMEMBERS", "SMISMEMBER", "SRANDMEMBER", "SSCAN", "TIME", "TYPE", "XINFO", "XLEN"),
        *("XPENDING", "XRANGE", "XREVRANGE", "ZCARD", "ZCOUNT", "ZLEXCOUNT", "ZRANGE", "ZSCORE"),
    )
)
#: The prefix of a shard, and the words of a command or of a view of the script `look`.
Read = tuple[str, tuple[str, ...]]


def as_read(command: Sequence[Any], home: str) -> Read:
    """The read of a command; one without a key goes to the shard with the prefix ``home``."""
    key = key_in(command)
    return f"{key.partition('}')[0]}}}:" if key else home, tuple(map(str, command))


@dataclass(slots=True)
class _Known:
    """A reply, when it was asked for at the server, and when somebody wanted it last (monotonic)."""

    reply: Any = None
    at: float = float("-inf")
    wanted: float = 0.0


class SharedReads:
    """Makes reads with ``ask``, which takes many and returns a reply for each, in order."""

    def __init__(self, ask: Callable[[Sequence[Read]], Awaitable[Sequence[Any]]]) -> None:
        self._ask = ask
        self._known: dict[Read, _Known] = {}
        self._asking: asyncio.Task[None] | None = None

    async def read(self, reads: Sequence[Read]) -> list[Any]:
        """A reply for each, at most `FRESH` seconds old. Raises what ``ask`` raises."""
        began = time.monotonic()
        while True:
            known = [self._known.setdefault(one, _Known()) for one in reads]
            for one in known:
                one.wanted = time.monotonic()
            if all(one.at >= began - FRESH for one in known):
                return [one.reply for one in known]
            if self._asking is None:
                self._asking = asyncio.create_task(self._ask_all())
                # Its error may find nobody any more who waits for it.
                self._asking.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.shield(self._asking)

    async def _ask_all(self) -> None:
        try:
            # Reads that others want at the same moment come along; some of them begin tasks before they ask.
            for _ in range(5):
                await asyncio.sleep(0)
            now = time.monotonic()
            self._known = {read: one for read, one in self._known.items() if one.wanted > now - AGAIN}
            asked = {read: one for read, one in self._known.items() if one.at < now - FRESH / 2}
            for one, reply in zip(asked.values(), await self._ask(list(asked)), strict=True):
                one.reply, one.at = reply, now
        finally:
            self._asking = None

    def forget(self) -> None:
        """Read everything anew: somebody has changed something."""
        self._known.clear()


#: Through whom the reads of the present task go, if they are shared.
SHARED: ContextVar[SharedReads | None] = ContextVar("shared", default=None)
