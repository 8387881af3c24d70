"""Gives the relay async transactions on one connection, which is replaced after any error or silence."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple, TypeVar

from streammesh.errors import StoreUnavailable
from streammesh.sql.statements import Statements
from streammesh.sql_drivers.database_errors import UnusableConnection, is_disconnect
from streammesh.sql_drivers.dedicated_connection import DedicatedConnection, Statement, dedicated_connection
from streammesh.sql_drivers.driver import Driver, SqlResult

T = TypeVar("T")

#: After this time without an answer, a second connection asks PostgreSQL whether it is working on the statement.
QUIET_S = 15.0
#: The connection counts as silent unless PostgreSQL confirms that, or answers, within this further time.
CONFIRM_S = 5.0

#: ``await query(statement, **values)`` runs a statement in the open transaction.
Query = Callable[..., Awaitable[SqlResult]]


class Transaction(NamedTuple):
    """The relay's unit of work. On SQLite, each call commits, because an open transaction blocks the application."""

    query: Query
    #: ``await together(*statements)`` runs statements that must commit together.
    together: Callable[..., Awaitable[object]]


@asynccontextmanager
async def asking_redis(timeout: float) -> AsyncIterator[None]:
    """Limit the time for which a transaction waits for Redis. An agent's client would retry for ever."""
    try:
        async with asyncio.timeout(timeout):
            yield
    except TimeoutError:
        raise StoreUnavailable("Redis does not answer; check whether it is down") from None


class RelayConnection:
    """Runs one transaction at a time. With ``schema``, its statements find only the tables there."""

    def __init__(self, driver: Driver, schema: str | None = None) -> None:
        self._driver = driver
        self._settings: list[Statement] = [(Statements.read_committed, {})]
        if schema:
            self._settings.append((Statements.use_schema, {"schema": schema}))
        self._postgres = driver.dialect == "postgresql"
        self._connection: DedicatedConnection | None = None
        #: Starts each statement, so that another connection can find it in ``pg_stat_activity``.
        self._tag = f"/* streammesh relay {secrets.token_hex(8)} */ " if self._postgres else ""
        #: Whether the server may still have a transaction of a lost connection.
        self._abandoned = False

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[Transaction]:
        """Open a transaction, which commits unless the block raises."""
        try:
            if self._connection is None:
                self._connection = dedicated_connection(self._driver)
                await self._answer(self._connection.open())
            if self._postgres:
                await self._run(*self._settings)
            yield Transaction(self._query, self._run)
            if self._postgres:
                await self._run(commit=True)
        except BaseException as error:
            self._abandoned |= is_disconnect(error)
            await self.aclose()
            raise

    async def end_abandoned(self) -> bool:
        """End the transaction of a lost connection. If this returns True, the role has changed, so commit next.

        It may hold locks, and PostgreSQL's own timeout does not apply in the middle of a statement.
        """
        abandoned, self._abandoned = self._abandoned, False
        if abandoned:
            await self._run(*self._as_login_role(Statements.end_abandoned))
        return abandoned

    async def aclose(self) -> None:
        """Close the connection. The next transaction opens another one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    async def _query(self, statement: str, **values: Any) -> SqlResult:
        return (await self._run((statement, values)))[0]

    async def _run(self, *statements: Statement, commit: bool = False) -> list[SqlResult]:
        assert self._connection is not None
        tagged = [(self._tag + text, values) for text, values in statements]
        return await self._answer(self._connection.run(tagged, commit=commit or not self._postgres))

    async def _answer(self, operation: asyncio.Future[T]) -> T:
        """Wait for as long as the server works, because an erasure or a migration's lock can take minutes."""
        while not await _finishes(operation, QUIET_S if self._postgres else None):
            loop = asyncio.get_running_loop()
            deadline = loop.time() + CONFIRM_S
            if not (await self._server_is_working(deadline) or await _finishes(operation, deadline - loop.time())):
                raise UnusableConnection(f"the database has not answered for {QUIET_S + CONFIRM_S:g} s")
        return operation.result()

    async def _server_is_working(self, deadline: float) -> bool:
        probe = dedicated_connection(self._driver)
        try:
            with suppress(Exception):
                async with asyncio.timeout_at(deadline):
                    await _uninterrupted(probe.open())
                    found = await _uninterrupted(probe.run(self._as_login_role(Statements.find_working)))
                    return bool(found[-1].rows)
            return False
        finally:
            await probe.close()

    def _as_login_role(self, statement: str) -> list[Statement]:
        return [(Statements.use_login_role, {}), (statement, {"tag": self._tag})]


async def _finishes(operation: asyncio.Future[Any], timeout: float | None) -> bool:
    await asyncio.wait([operation], timeout=timeout)
    return operation.done()


async def _uninterrupted(operation: asyncio.Future[T]) -> T:
    """Like `asyncio.shield`, which would log the error of an operation that nothing awaits any longer."""
    await asyncio.wait([operation])
    return operation.result()
