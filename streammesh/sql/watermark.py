"""Tells each shard up to which time it has the outbox's signals, so that no timeout overtakes them.

A shard that goes back in time takes its watermark along. Its timers then wait until the lost rows have returned.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from streammesh.client.mesh import Mesh
from streammesh.sql.chain import Chain
from streammesh.sql.delivery import OutboxRow
from streammesh.sql.relay_connection import Transaction, asking_redis
from streammesh.sql.statements import Statements

#: Timers wait only if the watermark is older than the interval of the checks and this margin.
MARGIN_S = 2.0
#: How long timers wait for a relay that makes no progress.
CATCH_UP_S = 60.0


class Watermark:
    """The watermark of the outbox ``name``, which is published about every ``interval`` seconds."""

    def __init__(self, mesh: Mesh, statements: Statements, name: str, interval: float, timeout: float) -> None:
        self._mesh, self._sql, self._name, self._timeout = mesh, statements, name, timeout
        self._stale_ms = int(1000 * (interval + MARGIN_S))
        #: The seconds by which the clock of Redis is ahead of the database's.
        self.skew = 0.0
        self._monotonic_offset = 0.0
        #: Whether the clocks were measured after the last publication, and whether rows were waiting then.
        self._due = self.behind = False

    async def measure(self, tx: Transaction) -> None:
        """Compare the clocks. Redis is read first, so that a delay never makes a row look younger."""
        async with asking_redis(self._timeout):
            seconds, micros = await self._mesh.store.command("TIME")
        now = int(seconds) + int(micros) / 1e6
        self._monotonic_offset = now - time.monotonic()
        self.skew = now - (await tx.query(self._sql.sent.read_time)).rows[0][0] / 1e6
        self._due = self.behind = True

    async def publish(self, chain: Chain | None, rows: Sequence[OutboxRow], read_at: float) -> None:
        """Store the watermark if it is due. ``rows`` were the oldest ones at the monotonic time ``read_at``."""
        if not (self._due if rows else self.behind):
            return
        at = min((row.created_at + self.skew for row in rows), default=read_at + self._monotonic_offset)
        args = [self._name, max(0, int(1000 * at)), self._stale_ms, int(1000 * CATCH_UP_S), rows[0].seq if rows else 0]
        # A test's clock waits for the outbox by itself.
        for shard in () if self._mesh.store.movable else range(self._mesh.keys.shards):
            position = (chain.position_keys[shard], chain.linked[shard]) if chain else ()
            async with asking_redis(self._timeout):
                await self._mesh.store.run("outbox_watermark", [self._mesh.keys.prefix(shard)], [*args, *position])
        self._due, self.behind = False, bool(rows)
