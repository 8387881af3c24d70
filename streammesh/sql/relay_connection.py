"""Gives the relay async transactions on any driver. A blocking driver runs in a dedicated thread."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any, NamedTuple

from streammesh.errors import StoreUnavailable
from streammesh.sql.drivers.driver import Driver, SqlResult
from streammesh.sql.statements import Statements

#: ``await query(statement, **values)`` runs a statement in the open transaction.
Query = Callable[..., Awaitable[SqlResult]]
#: A statement and its values.
Statement = tuple[str, Mapping[str, Any]]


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
    """Runs one transaction at a time."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver.for_relay()
        # The thread starts on first use. Connections of Django and SQLite must stay in one thread.
        self._thread = ThreadPoolExecutor(1, "streammesh-relay")

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[Transaction]:
        """Open a transaction, which commits unless the block raises."""
        if self._driver.dialect == "sqlite":
            yield Transaction(self._query_and_commit, self._commit)
            return
        async with self._begin_in_thread() if self._driver.supports_blocking else self._begin_on_loop() as query:
            await query(Statements.read_committed)
            yield Transaction(query, partial(_run_all, query))

    async def _query_and_commit(self, statement: str, **values: Any) -> SqlResult:
        return (await self._commit((statement, values)))[0]

    async def _commit(self, *statements: Statement) -> list[SqlResult]:
        """Run statements as a transaction. A blocking driver finishes it even if the event loop is blocked."""
        if not self._driver.supports_blocking:
            async with self._begin_on_loop() as query:
                return await _run_all(query, *statements)

        def run() -> list[Any]:
            with self._driver.begin() as connection:
                return [self._driver.execute(connection, statement, **values) for statement, values in statements]

        results: list[SqlResult] = await self._in_thread(run)
        return results

    async def close(self, timeout: float) -> None:
        """Close the connection. If a statement hangs, the thread closes it later."""
        if self._driver.supports_blocking:
            closing = self._in_thread(self._driver.close)
            self._thread.shutdown(wait=False)
            await asyncio.wait([closing], timeout=timeout)

    @asynccontextmanager
    async def _begin_on_loop(self) -> AsyncIterator[Query]:
        async with self._driver.begin_async() as connection:
            yield partial(self._driver.execute, connection)

    @asynccontextmanager
    async def _begin_in_thread(self) -> AsyncIterator[Query]:
        transaction = ExitStack()
        try:
            connection = await self._in_thread(transaction.enter_context, self._driver.begin())
            yield partial(self._in_thread, self._driver.execute, connection)
            await self._in_thread(transaction.close)
        except BaseException as error:
            # The thread rolls back before its next job. Waiting for that could hang a shutdown.
            self._thread.submit(transaction.__exit__, type(error), error, None)
            raise

    def _in_thread(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        return asyncio.wrap_future(self._thread.submit(function, *args, **kwargs))


async def _run_all(query: Query, *statements: Statement) -> list[SqlResult]:
    return [await query(statement, **values) for statement, values in statements]
