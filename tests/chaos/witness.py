"""Finds out whether a killed server has lost acknowledged writes, without any script of the mesh.

With `appendfsync everysec` and a slow disk, a server acknowledges writes that are not yet in its append-only file. The
file keeps the order of the writes, so if the last write before a kill survives, all have.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.support.eventually import eventually_sync
from tests.support.servers import Server


class Witness:
    """Keeps writing the monotonic time to a key."""

    def __init__(self, server: Server) -> None:
        self._server = server
        #: The periods whose writes were lost, each until the restart.
        self.losses: list[tuple[float, float]] = []
        self._silent = asyncio.Lock()

    def _connect(self) -> redis.Redis:
        return redis.Redis(port=self._server.port, socket_timeout=30, retry=Retry(NoBackoff(), 0))

    async def keep_writing(self) -> None:
        with self._connect() as client:
            while True:
                async with self._silent:
                    with suppress(redis.RedisError):
                        await asyncio.to_thread(client.set, "witness", time.monotonic())
                await asyncio.sleep(0.1)

    @asynccontextmanager
    async def killing(self) -> AsyncIterator[None]:
        """Make the last write that the server accepts. The block must kill the server and start it again."""
        async with self._silent:
            # Another fault may close these connections.
            last = await asyncio.to_thread(eventually_sync, self._write_last)
            yield
            if (found := await asyncio.to_thread(eventually_sync, self._read)) != last:
                self.losses.append((found, time.monotonic()))

    def _write_last(self) -> float | None:
        with suppress(redis.ConnectionError), self._connect() as client, client.pipeline() as transaction:
            transaction.set("witness", now := time.monotonic()).client_pause(10_000, all=False).execute()
            return now
        return None

    def _read(self) -> float | None:
        with suppress(redis.ConnectionError), self._connect() as client:
            return float(client.get("witness") or -1)
        return None
