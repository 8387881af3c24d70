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
from streammesh.sql.sent_statements import SIGNAL_VALUES
from streammesh.sql.statements import Statements

#: Timers wait only if the watermark is older than the interval of the checks and this margin.
MARGIN_S = 2.0
#: How long timers wait for a relay that makes no progress.
CATCH_UP_S = 60.0
#: The share of its time that a relay may spend searching a backlog for signals, which reads the whole table.
SEARCH_SHARE = 0.1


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
        #: The result of the last search for signals, and the monotonic time from which the next search may run.
        self._has_signals, self._no_signal_before, self._search_at = False, 0.0, 0.0

    async def measure(self, tx: Transaction) -> None:
        """Compare the clocks. Redis is read first, so that a delay never makes a row look younger."""
        async with asking_redis(self._timeout):
            seconds, micros = await self._mesh.store.command("TIME")
        now = int(seconds) + int(micros) / 1e6
        self._monotonic_offset = now - time.monotonic()
        self.skew = now - (await tx.query(self._sql.sent.read_time)).rows[0][0] / 1e6
        self._due = self.behind = True

    async def publish(
        self, tx: Transaction, chain: Chain | None, rows: Sequence[OutboxRow], read_at: float, *, only_signals: bool
    ) -> None:
        """Store the watermark if it is due. ``rows`` were the oldest ones at the monotonic time ``read_at``."""
        if not (self._due if rows else self.behind):
            return
        now = read_at + self._monotonic_offset
        at, seq = min((row.created_at + self.skew for row in rows), default=now), rows[0].seq if rows else 0
        if at < now - MARGIN_S / 2 and not only_signals:
            # A backlog of tasks and starts holds no timer.
            await self._find_oldest_signal(tx, now)
            at, seq = max(at, self._no_signal_before), seq if self._has_signals else 0
        args = [self._name, max(0, int(1000 * at)), self._stale_ms, int(1000 * CATCH_UP_S), seq]
        # A test's clock waits for the outbox by itself.
        for shard in () if self._mesh.store.movable else range(self._mesh.keys.shards):
            position = (chain.position_keys[shard], chain.linked[shard]) if chain else ()
            async with asking_redis(self._timeout):
                await self._mesh.store.run("outbox_watermark", [self._mesh.keys.prefix(shard)], [*args, *position])
        self._due, self.behind = False, bool(rows)

    def forget_search(self) -> None:
        """Search again before the next publication, because old rows have returned to the outbox."""
        self._search_at = 0.0

    async def _find_oldest_signal(self, tx: Transaction, now: float) -> None:
        if (began := time.monotonic()) < self._search_at:
            return
        # A search can exceed the database's statement timeout. The relay must then send rows instead of repeating it.
        self._has_signals, self._no_signal_before, self._search_at = True, 0.0, began + CATCH_UP_S
        created_at = (await tx.query(self._sql.oldest_signal, **SIGNAL_VALUES)).rows[0][0]
        self._has_signals = created_at is not None
        self._no_signal_before = created_at + self.skew if self._has_signals else now
        self._search_at = began + (time.monotonic() - began) / SEARCH_SHARE
