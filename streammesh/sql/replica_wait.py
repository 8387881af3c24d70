"""If work waits for replicas, keeps starts and signals in the outbox until they are confirmed, for a bounded time.

If Redis loses a row that was recorded as sent, its run's at-most-once steps are in doubt. No step starts before its row
is confirmed, so a row that is still in the outbox can go to the next primary without any doubt.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError, StoreUnavailable
from streammesh.runtime.protected_tasks import background_task
from streammesh.sql.chain import Chain
from streammesh.sql.sent_statements import Sent
from streammesh.store.confirmations import CONFIRM_TIMEOUT_S
from streammesh.store.reply_listener import ended

#: How long rows wait for a missing replica. By then, a planned failover has replaced the primary.
FAILOVER_S = 10.0


class ReplicaWait:
    """The confirmations that one relay waits for. A long outage costs one wait, not one for each batch."""

    def __init__(self, mesh: Mesh) -> None:
        self._store, self._keys = mesh.store, mesh.keys
        #: By shard: the last read of its confirmed position, and the monotonic time until which rows wait for that.
        self._reads: dict[int, tuple[asyncio.Task[int], float]] = {}

    async def check(self, chain: Chain, rows: Iterable[Sent]) -> None:
        """Raise StoreUnavailable if these rows must not be recorded yet."""
        needed, now = dict(sorted((row.shard, row.position) for row in rows)), time.monotonic()
        for shard in needed:
            if shard not in self._reads or self._reads[shard][0].done():
                self._reads[shard] = background_task(self._confirmed_position(chain, shard)), now + FAILOVER_S
        awaited = {
            read: needed[shard] for shard, (read, until) in self._reads.items() if shard in needed and now < until
        }
        if awaited:
            await asyncio.wait(awaited, timeout=CONFIRM_TIMEOUT_S)
        if not all(read.done() and read.result() >= position for read, position in awaited.items()):
            raise StoreUnavailable("a replica lacks the newest rows, so a failover may be in progress")

    async def _confirmed_position(self, chain: Chain, shard: int) -> int:
        command = "GET", chain.position_keys[shard]
        while True:
            try:
                return int(await self._store.read_outcome(self._keys.prefix(shard), command, bool) or 0)
            except MeshError:
                await asyncio.sleep(CONFIRM_TIMEOUT_S)

    async def close(self) -> None:
        """Stop waiting."""
        await ended(read for read, _ in self._reads.values())
