"""The relay moves committed outbox rows to Redis, reports on the outbox and deletes old rows.

A row leaves the outbox only after Redis has accepted it. The relay always reads from the start of the table, so it
never skips a transaction that commits late. See `sent_rows` for what happens if Redis then loses the row.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError, ServerFull
from streammesh.inspection.outbox_reports import OutboxReport, SentTable, publish_report
from streammesh.runtime.protected_tasks import background_task
from streammesh.runtime.trace_context import suppress_instrumentation
from streammesh.sql.chain import Chain
from streammesh.sql.delivery import OutboxRow, Outcomes, RowBatch, deliver, parse
from streammesh.sql.lost_rows import count_lost
from streammesh.sql.other_outboxes import unread_schemas
from streammesh.sql.passing_signals import signals_to_open_runs
from streammesh.sql.relay_checks import REDIS_S, RelayChecks
from streammesh.sql.relay_connection import RelayConnection, Transaction
from streammesh.sql.replica_wait import ReplicaWait
from streammesh.sql.sent_rows import SentRows
from streammesh.sql.sent_statements import Sent
from streammesh.sql.statements import CLEANUP_ROWS, Statements
from streammesh.sql.waiting_signals import HELD, MISSING, read_errors, waits_in
from streammesh.sql.watermark import Watermark
from streammesh.sql_drivers.database_errors import UnusableConnection, describe
from streammesh.sql_drivers.dedicated_connection import Statement
from streammesh.sql_drivers.driver import Driver
from streammesh.text.printable import logger

_log = logger("streammesh.sql")

POLL_S = 0.2
RETRY_S = 1.0
REPORT_S = 5.0
CLEANUP_S = 60.0
OTHER_OUTBOXES_S = 60.0
#: How long a transaction waits for Redis. It then releases the lock, because another relay may still reach Redis.
SEND_S = 5.0
#: After this time without a statement, PostgreSQL disconnects a frozen relay, which releases its lock.
FROZEN_S = 15.0
#: How long an agent waits for the backlog at startup, and for the current batch at shutdown.
STARTUP_S, SHUTDOWN_S = 5.0, 1.0
#: How long `run_until_idle` waits for a poll. After a slower poll, the outbox counts as busy.
IDLE_CHECK_S = 1.0
#: No row has a higher ``seq``.
_END = 2**63 - 1


class OutboxRelay:
    """The relay of one agent for one database."""

    def __init__(
        self, mesh: Mesh, driver: Driver, statements: Statements, name: str, retention: float, keep_sent: float
    ) -> None:
        self._mesh = mesh
        self._connection = RelayConnection(driver, statements.schema)
        self._sql = statements
        self._name = name
        self._retention, self._keep_sent = math.ceil(retention), math.ceil(keep_sent)
        self._sent = SentRows(mesh, statements)
        self._checks = RelayChecks(mesh, statements, self._sent, name)
        self._watermark = Watermark(mesh, statements, name, self._checks.interval, REDIS_S)
        self._replicas = ReplicaWait(mesh)
        #: Whether Redis has refused the oldest rows because it is full.
        self._full = False
        #: The last batch, and its rows whose outcome is not committed yet. While Redis has them, this relay does not
        #: send them again, however long the commit takes.
        self._batch = RowBatch({}, None)
        self._outcomes: Outcomes = {}
        #: Whether the last batch finished no row.
        self._stalled = False
        self._sending: asyncio.Task[None] | None = None
        self._error = ""
        self._unread_schemas = ""
        self._report_at = self._cleanup_at = self._other_outboxes_at = 0.0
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
                await self._replicas.close()
                await self._connection.aclose()

    async def _backlog(self) -> str:
        """Poll now, and describe the waiting work for `run_until_idle`. Return '' if there is none."""
        batch = self._next_batch
        self._checks.expire()
        self._wake.set()
        await _wait(batch, IDLE_CHECK_S)
        busy, self._saw_rows = self._saw_rows or not batch.is_set(), False
        return f"the outbox {self._name} ({self._error or 'has rows'})" if busy or self._error else ""

    async def _run(self) -> None:
        # Each poll would be several traces.
        suppress_instrumentation()
        while True:
            self._wake.clear()
            batch, self._next_batch = self._next_batch, asyncio.Event()
            busy = await self._poll()
            batch.set()
            if self._stopping:
                if busy and self._outcomes:
                    continue
                return
            if time.monotonic() >= self._cleanup_at and not self._error:
                await self._delete_old_rows()
            if time.monotonic() >= self._other_outboxes_at and self._sql.postgres and not self._error:
                await self._check_other_outboxes()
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

    # -- moving rows

    async def _poll(self) -> bool:
        """Move one batch, and return whether there was anything to do. If Redis is full, signals go ahead."""
        try:
            try:
                busy, self._full = await self._move_batch(), False
                self._set_error("")
            except ServerFull as refusal:
                self._full, self._stalled = True, False
                self._set_error(describe(refusal))
                busy = await self._move_batch(only_signals=True)
        except Exception as error:
            self._set_error(describe(error))
            await self._checks.failed(error)
            return False
        return busy

    async def _read_rows(self, tx: Transaction, only_signals: bool) -> list[OutboxRow]:
        if only_signals:
            return await signals_to_open_runs(self._mesh, tx, self._sql, REDIS_S)
        return [OutboxRow(*row) for row in (await tx.query(self._sql.read_batch)).rows]

    async def _move_batch(self, *, only_signals: bool = False) -> bool:
        """Send the oldest rows and record their outcomes. Return whether there was anything to do."""
        # If the last transaction failed, its rows may still be on their way.
        await self._finish_sending()
        async with self._connection.begin() as tx:
            if not await self._lock(tx):
                # Another relay is working, so the outbox may have rows.
                self._saw_rows, self._checks.complete = True, False
                return False
            if due := self._checks.due or only_signals:
                await self._watermark.measure(tx)
            read_at, rows = time.monotonic(), await self._read_rows(tx, only_signals)
            self._outcomes = {row: self._outcomes[row] for row in rows if row in self._outcomes}
            if not (rows or self._watermark.behind):
                return False
            last = rows[-1].seq if rows else _END
            chain, changed = await self._checks.run(tx, last, due=due, may_advance=not self._outcomes)
            self._saw_rows |= bool(rows) or changed
            # Timers need not wait for the rows that a full Redis refuses.
            if not changed and only_signals == self._full:
                await self._watermark.publish(tx, chain, rows, read_at, only_signals=only_signals)
            finished = {} if changed or not rows else await self._send_and_record(tx, chain, rows)
            if chain:
                await self._checks.finish(tx, chain)
        for row, outcome in finished.items():
            del self._outcomes[row]
            if isinstance(outcome, str):
                self._log_error(row, outcome)
        await self._checks.committed()
        if changed:
            self._watermark.forget_search()
            self._report_at = min(self._report_at, time.monotonic() + POLL_S)
        await self._finish_sending()
        return bool(rows) or changed

    async def _lock(self, tx: Transaction) -> bool:
        if not self._sql.postgres:
            return True
        locked, *_, read_only = (await tx.query(self._sql.lock_postgres, timeout_ms=f"{FROZEN_S * 1000:.0f}")).rows[0]
        # A replica grants the lock too, and may still have rows that were sent or erased.
        if read_only:
            raise UnusableConnection("the database is read-only; check that its address leads to the primary")
        return not await self._connection.end_abandoned() and bool(locked)

    async def _send_and_record(self, tx: Transaction, chain: Chain | None, rows: list[OutboxRow]) -> Outcomes:
        await self._drop_unconfirmed_outcomes(tx, chain)
        if not self._outcomes:
            # A script that fails for one row makes the links of its whole batch stale, so find that row.
            await self._start_sending(tx, chain, rows[:1] if self._stalled else rows)
        finished = dict(self._outcomes)
        self._stalled = not finished
        if chain and self._mesh.store.confirmations.writes_ahead:
            of_runs = (finished.get(row) for row, message in self._batch.messages.items() if message.run)
            await self._replicas.check(chain, [outcome for outcome in of_runs if isinstance(outcome, Sent)])
        await tx.together(*self._recording(chain, finished))
        return finished

    async def _drop_unconfirmed_outcomes(self, tx: Transaction, chain: Chain | None) -> None:
        """Forget the outcomes of an earlier transaction unless Redis provably still has their rows."""
        sent = [outcome for outcome in self._outcomes.values() if not isinstance(outcome, str)]
        if chain is None or all(outcome and chain.confirms(outcome, self._batch.chain) for outcome in sent):
            return
        # While the database refuses to record rows, several relays would otherwise send them again and again.
        await tx.together(*self._recording(chain, {OutboxRow(0, ""): Sent(0, 0, "", [])}))
        self._outcomes = {}

    async def _start_sending(self, tx: Transaction, chain: Chain | None, rows: Sequence[OutboxRow]) -> None:
        batch = RowBatch(parse(rows, self._outcomes), chain, self._watermark.skew)
        self._batch, messages = batch, batch.messages.values()
        if any(message.verb == "signal" for message in messages):
            batch.waits = waits_in(await read_errors(tx, self._sql, rows[-1].seq))
        if chain is not None:
            batch.lost = {*await self._sent.lost_targets(tx, chain, {one.target for one in messages if one.run})}
        self._sending = background_task(deliver(self._mesh, batch, self._outcomes, time.monotonic() + SEND_S))
        await asyncio.wait([self._sending], timeout=SEND_S)

    async def _finish_sending(self) -> None:
        """Wait for the rows that are on their way. An agent's client retries for as long as Redis is unavailable."""
        if (sending := self._sending) is None:
            return
        while not sending.done():
            await asyncio.wait([sending], timeout=REPORT_S)
            if not sending.done():
                self._set_error(
                    "Redis has not accepted the oldest rows; check whether it is down, is full or lacks a replica"
                )
                await self._report()
        self._sending = None
        sending.result()

    def _recording(self, chain: Chain | None, outcomes: Outcomes) -> list[Statement]:
        """Return the statements that keep and delete the sent rows, and give the others their errors."""
        statements: list[Statement] = []
        if chain is not None:
            kept = {row.seq: outcome for row, outcome in outcomes.items() if isinstance(outcome, Sent)}
            statements += [*self._sent.keep(chain, kept), *self._sent.replace(chain, self._batch.replaced)]
        if sent := [row.seq for row, outcome in outcomes.items() if not isinstance(outcome, str)]:
            statements.append((self._sql.delete_messages(sent), {}))
        for row, error in outcomes.items():
            if isinstance(error, str):
                statement = self._sql.begin_wait if error.startswith(MISSING) else self._sql.set_error
                statements.append((statement, {"seq": row.seq, "error": error}))
        return statements

    def _log_error(self, row: OutboxRow, error: str) -> None:
        if error.startswith(HELD):
            _log.warning("outbox=%s row seq=%d is %s", self._name, row.seq, error)
        else:
            _log.error("outbox=%s row seq=%d is undeliverable and stays in the table: %s", self._name, row.seq, error)

    # -- periodic work, which must not stop the rows

    async def _delete_old_rows(self) -> None:
        self._cleanup_at = time.monotonic() + CLEANUP_S
        cleanups = [("streammesh_done", self._sql.delete_old_markers, {"retention": self._retention})]
        # After a long outage, the old rows may be just those that Redis has lost.
        if self._checks.complete and self._checks.keeps:
            cleanups.append(("streammesh_sent", self._sql.sent.delete_old(self._sent.rows), {"keep": self._keep_sent}))
        for table, statement, values in cleanups:
            try:
                async with self._connection.begin() as tx:
                    deleted = await tx.query(statement, **values)
            except Exception as error:
                _log.warning("outbox=%s cannot delete old rows of %s: %s", self._name, table, describe(error))
            else:
                if deleted.changed == CLEANUP_ROWS:
                    self._cleanup_at = 0.0

    async def _check_other_outboxes(self) -> None:
        try:
            unread = await unread_schemas(self._connection, self._sql)
        except Exception as error:
            _log.warning("outbox=%s cannot check the outboxes of other schemas: %s", self._name, describe(error))
        else:
            if unread and not self._unread_schemas:
                _log.warning(
                    "outbox=%s rows wait in the outboxes of other schemas, which this relay does not read: %s; "
                    "run streammesh doctor",
                    self._name,
                    unread,
                )
            self._unread_schemas = unread
        self._other_outboxes_at = time.monotonic() + OTHER_OUTBOXES_S

    async def _read_report(self, tx: Transaction) -> OutboxReport:
        backlog, age, errors, undeliverable = (await tx.query(self._sql.count_rows, held=HELD)).rows[0]
        newest = (await tx.query(self._sql.last_error, held=HELD)).rows if undeliverable else []
        last_error = "row seq={}: {}".format(*newest[0]) if newest else ""
        usable = await self._sent.is_usable(tx)
        chain = await self._sent.names(tx) if usable else None
        sent_table: SentTable = "used" if usable else "missing" if usable is None else "forbidden"
        return OutboxReport(
            self._name,
            backlog,
            max(0, age or 0),
            undeliverable,
            last_error,
            self._error,
            held=errors - undeliverable,
            lost=(await count_lost(tx, chain))[0] if chain else None,
            shared=chain is not None and await self._sent.is_shared(tx, chain),
            sent_table=sent_table,
            schema=self._sql.schema or "",
            unread_schemas=self._unread_schemas,
        )

    async def _report(self) -> None:
        try:
            async with self._connection.begin() as tx:
                report = await self._read_report(tx)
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
