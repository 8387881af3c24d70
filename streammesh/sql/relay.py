"""The relay moves committed outbox rows to Redis, reports on the outbox and deletes old markers.

A row is deleted only after Redis has accepted it. The relay keeps no position, so it never skips a transaction that
commits late.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.inspection.outbox_reports import OutboxReport, publish_report
from streammesh.runtime.protected_tasks import background_task
from streammesh.sql.database_errors import describe
from streammesh.sql.delivery import OutboxRow, Outcomes, deliver
from streammesh.sql.drivers.driver import Driver
from streammesh.sql.relay_connection import Query, RelayConnection
from streammesh.sql.statements import CLEANUP_ROWS, Statements
from streammesh.text.printable import logger

_log = logger("streammesh.sql")

POLL_S = 0.2
RETRY_S = 1.0
REPORT_S = 5.0
CLEANUP_S = 60.0
#: How long a transaction waits for Redis. It then releases the lock, because another relay may still reach Redis.
SEND_S = 5.0
#: After this time without a statement, PostgreSQL disconnects a frozen relay, which releases its lock.
FROZEN_S = 15.0
#: How long an agent waits for the backlog at startup, and for the current batch at shutdown.
STARTUP_S, SHUTDOWN_S = 5.0, 1.0
#: How long `run_until_idle` waits for a poll. After a slower poll, the outbox counts as busy.
IDLE_CHECK_S = 1.0


class OutboxRelay:
    """The relay of one agent for one database."""

    def __init__(self, mesh: Mesh, driver: Driver, statements: Statements, name: str, retention: float) -> None:
        self._mesh = mesh
        self._connection = RelayConnection(driver)
        self._sql = statements
        self._name = name
        self._retention = math.ceil(retention)
        #: Rows whose outcome is not committed yet. This relay does not send them again, however long that takes.
        self._outcomes: Outcomes = {}
        self._sending: asyncio.Task[None] | None = None
        self._error = ""
        self._report_at = self._cleanup_at = 0.0
        self._stopping = False
        self._idle, self._wake = asyncio.Event(), asyncio.Event()
        #: For `_backlog`: whether rows were seen since its last call, and the event that the next batch sets.
        self._saw_rows, self._next_batch = False, asyncio.Event()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the relay during the block."""
        task = background_task(self._run())
        self._mesh.testing_hooks.outside_backlogs.append(self._backlog)
        try:
            # An agent in burst mode exits if it finds no work, so the backlog goes first.
            await _wait(self._idle, STARTUP_S)
            yield
        finally:
            self._mesh.testing_hooks.outside_backlogs.remove(self._backlog)
            self._stopping = True
            self._wake.set()
            try:
                await asyncio.wait([task], timeout=SHUTDOWN_S)
            finally:
                tasks = [task, *filter(None, [self._sending])]
                for unfinished in tasks:
                    unfinished.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                await self._connection.close(SHUTDOWN_S)

    async def _backlog(self) -> str:
        """Poll now, and describe the waiting work for `run_until_idle`. Return '' if there is none."""
        batch = self._next_batch
        self._wake.set()
        await _wait(batch, IDLE_CHECK_S)
        busy, self._saw_rows = self._saw_rows or not batch.is_set(), False
        return f"the outbox {self._name} ({self._error or 'has rows'})" if busy or self._error else ""

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            batch, self._next_batch = self._next_batch, asyncio.Event()
            try:
                busy = await self._move_batch()
            except Exception as error:
                busy = False
                self._set_error(describe(error))
            else:
                self._set_error("")
            batch.set()
            if self._stopping:
                if busy and self._outcomes:
                    continue
                return
            if time.monotonic() >= self._cleanup_at and not self._error:
                await self._delete_old_markers()
            if time.monotonic() >= self._report_at:
                await self._report()
            if not busy:
                self._idle.set()
                await _wait(self._wake, (RETRY_S if self._error else POLL_S) * random.uniform(0.5, 1.5))

    def _set_error(self, error: str) -> None:
        if error == self._error:
            return
        if error:
            _log.warning("outbox=%s rows wait, and the relay keeps trying: %s", self._name, error)
        else:
            _log.info("outbox=%s the relay has resumed", self._name)
        self._error, self._report_at = error, 0.0

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[Query]:
        if not self._sql.postgres:
            # An open SQLite transaction blocks the application's writes, and only the lock needs a transaction.
            yield self._connection.query_and_commit
            return
        async with self._connection.begin() as query:
            await query(self._sql.read_committed)
            yield query

    # -- moving rows

    async def _move_batch(self) -> bool:
        """Send the oldest rows and record their outcomes. Return whether there were any."""
        # If the last transaction failed, its rows may still be on their way.
        await self._finish_sending()
        async with self._transaction() as query:
            if not await self._lock(query):
                # Another relay is working, so the outbox may have rows.
                self._saw_rows = True
                return False
            rows = [OutboxRow(*row) for row in (await query(self._sql.read_batch)).rows]
            self._saw_rows |= bool(rows)
            self._outcomes = {row: self._outcomes[row] for row in rows if row in self._outcomes}
            await self._start_sending([row for row in rows if row not in self._outcomes])
            finished = dict(self._outcomes)
            await self._record(query, finished)
        for row, error in finished.items():
            del self._outcomes[row]
            if error is not None:
                _log.error(
                    "outbox=%s row seq=%d is undeliverable and stays in the table: %s", self._name, row.seq, error
                )
        await self._finish_sending()
        return bool(rows)

    async def _lock(self, query: Query) -> bool:
        if self._sql.postgres:
            return bool((await query(self._sql.lock_postgres, timeout_ms=f"{FROZEN_S * 1000:.0f}")).rows[0][0])
        return True

    async def _start_sending(self, rows: Sequence[OutboxRow]) -> None:
        if rows:
            self._sending = background_task(deliver(self._mesh, rows, self._outcomes, time.monotonic() + SEND_S))
            await asyncio.wait([self._sending], timeout=SEND_S)

    async def _finish_sending(self) -> None:
        """Wait for the rows that are on their way. An agent's client retries for as long as Redis is unavailable."""
        if (sending := self._sending) is None:
            return
        while not sending.done():
            await asyncio.wait([sending], timeout=REPORT_S)
            if not sending.done():
                self._set_error("Redis has not accepted the oldest rows; check whether it is down or full")
                await self._report()
        self._sending = None
        sending.result()

    async def _record(self, query: Query, outcomes: Outcomes) -> None:
        if sent := [row.seq for row, error in outcomes.items() if error is None]:
            await query(self._sql.delete_messages(sent))
        for row, error in outcomes.items():
            if error is not None:
                await query(self._sql.set_error, seq=row.seq, error=error)

    # -- periodic work, which must not stop the rows

    async def _delete_old_markers(self) -> None:
        self._cleanup_at = time.monotonic() + CLEANUP_S
        try:
            async with self._transaction() as query:
                deleted = await query(self._sql.delete_old_markers, retention=self._retention)
        except Exception as error:
            _log.warning("outbox=%s cannot delete old rows of streammesh_done: %s", self._name, describe(error))
        else:
            if deleted.changed == CLEANUP_ROWS:
                self._cleanup_at = 0.0

    async def _report(self) -> None:
        try:
            async with self._transaction() as query:
                backlog, age, undeliverable = (await query(self._sql.count_rows)).rows[0]
                newest = (await query(self._sql.last_error)).rows if undeliverable else []
            last_error = "row seq={}: {}".format(*newest[0]) if newest else ""
            report = OutboxReport(self._name, backlog, max(0, age or 0), undeliverable, last_error, self._error)
        except Exception as error:
            report = OutboxReport(self._name, None, None, None, relay_error=describe(error))
        # If the report is not written, `doctor` and the alerts see that the last one is stale.
        with suppress(MeshError, TimeoutError):
            async with asyncio.timeout(REPORT_S):
                await publish_report(self._mesh, report)
        self._report_at = time.monotonic() + REPORT_S


async def _wait(event: asyncio.Event, timeout: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()
