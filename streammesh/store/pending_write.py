"""Waits for a write that has missed its first confirmation.

Only the connection that carried a write can confirm it. Any other connection may lead to a new primary, whose replicas
confirm a history without that write. The reply then counts as lost, which every script tolerates.
"""

from __future__ import annotations

import asyncio
import math
import time

from redis.exceptions import RedisError

from streammesh.errors import MeshError
from streammesh.store.confirmations import Confirmations
from streammesh.store.link import Link, Reply
from streammesh.wire.durability import Durability

#: The pause between confirmations, in case the server refuses them immediately.
RETRY_PAUSE_S = 0.05


class PendingWrite(Exception):
    """Carries the ``reply`` that ``link`` has just received. Nothing may act on it until `wait` returns True."""

    def __init__(
        self, confirmations: Confirmations, prefix: str, link: Link, level: Durability, reply: Reply = None
    ) -> None:
        self.reply = reply
        self._confirmations, self._prefix, self._level = confirmations, prefix, level
        self._link, self._connected_at = link, link.since
        self._confirmed: bool | None = None

    async def wait(self, seconds: float | None = None) -> bool | None:
        """Return True once the write is confirmed, False if it may be lost, or None after about ``seconds``."""
        until = time.monotonic() + (math.inf if seconds is None else seconds)
        turn = self._link.confirming
        try:
            # Each confirmation blocks the connection, so many waiters would starve its other calls.
            async with asyncio.timeout(seconds):
                await turn.acquire()
        except TimeoutError:
            return self._confirmed
        try:
            while self._confirmed is None and time.monotonic() < until:
                self._confirmed = await self._confirm()
        finally:
            turn.release()
        return self._confirmed

    def grace_left(self) -> float:
        """Return the seconds until the replicas that are left may confirm the write, or 0."""
        return self._confirmations.shortages.grace_left(self._prefix, self._level)

    async def _confirm(self) -> bool | None:
        if self._link.since != self._connected_at:
            return False
        try:
            reached = await self._confirmations.confirm_again(self._prefix, self._link, self._level)
        except (RedisError, MeshError, OSError, TimeoutError):
            return False
        if self._link.since != self._connected_at:
            return False
        if not reached:
            await asyncio.sleep(RETRY_PAUSE_S)
        return reached or None


class PendingReply(list[str]):
    """One item of the reply to a batch that is a pending ``write``."""

    def __init__(self, reply: list[str], write: PendingWrite) -> None:
        super().__init__(reply)
        self.write = write
