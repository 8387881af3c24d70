"""A few connections for the storage's transactions. None waits for Redis or for a caller, so they cannot deadlock."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextvars import Context

from streammesh.runtime.protected_tasks import background_task
from streammesh.sql_drivers.database_errors import UnusableConnection, is_disconnect
from streammesh.sql_drivers.dedicated_connection import DedicatedConnection, Statement, dedicated_connection
from streammesh.sql_drivers.driver import Driver, SqlResult

#: The most connections of one client. The application needs the server's other connections.
MAX_STORAGE_CONNECTIONS = 3
#: An unused connection is closed after this many seconds.
IDLE_CONNECTION_S = 15.0
#: Each transaction is small, so a longer one has lost its server, or waits for a synchronous replica that is down.
TRANSACTION_TIMEOUT_S = 30.0
#: These settings end with the transaction, as PgBouncer requires. The server cannot tell that the client of a waiting
#: statement has left. A commit must be durable, because Redis then drops its copy.
_BEGIN_POSTGRES = (
    "SELECT pg_is_in_recovery(), set_config('lock_timeout', '10s', true), "
    "set_config('idle_in_transaction_session_timeout', '30s', true), set_config('jit', 'off', true), "
    "set_config('synchronous_commit', regexp_replace(current_setting('synchronous_commit'), 'off|local', 'on'), true)"
)


class StorageConnections:
    """Belongs to one event loop."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._idle: dict[DedicatedConnection, asyncio.TimerHandle] = {}
        self._slots = asyncio.Semaphore(MAX_STORAGE_CONNECTIONS)
        self._closing: set[asyncio.Task[None]] = set()

    async def run(self, statements: Sequence[Statement]) -> list[SqlResult]:
        """Run and commit ``statements``. They may run twice, because an idle connection may have been closed."""
        async with self._slots:
            while self._idle:
                connection, timer = self._idle.popitem()
                timer.cancel()
                try:
                    return await self._run_on(connection, statements, is_open=True)
                except Exception as error:
                    if not is_disconnect(error):
                        raise
            return await self._run_on(dedicated_connection(self._driver), statements, is_open=False)

    async def _run_on(
        self, connection: DedicatedConnection, statements: Sequence[Statement], *, is_open: bool
    ) -> list[SqlResult]:
        postgres = self._driver.dialect == "postgresql"
        first = _BEGIN_POSTGRES if postgres else "PRAGMA secure_delete = ON"
        try:
            # Only `close` may stop an operation, so `wait` keeps a cancellation from reaching it.
            async with asyncio.timeout(TRANSACTION_TIMEOUT_S):
                if not is_open:
                    await asyncio.wait([opening := connection.open()])
                    opening.result()
                await asyncio.wait([running := connection.run([(first, {}), *statements], commit=True)])
            begun, *results = running.result()
            # A replica would report the newest objects as missing.
            if postgres and begun.rows[0][0]:
                raise UnusableConnection("the server is a replica; use the address of the primary")
        except BaseException:
            self._discard(connection)
            raise
        loop = asyncio.get_running_loop()
        self._idle[connection] = loop.call_later(IDLE_CONNECTION_S, self._discard, connection, context=Context())
        return results

    def _discard(self, connection: DedicatedConnection) -> None:
        if timer := self._idle.pop(connection, None):
            timer.cancel()
        self._closing.add(closing := background_task(connection.close()))
        closing.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        for connection in [*self._idle]:
            self._discard(connection)
        await asyncio.gather(*self._closing)
