"""The drivers for psycopg 3, with a URL or a connection pool."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from weakref import WeakValueDictionary

from psycopg import AsyncConnection, Connection, ProgrammingError, Rollback
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import tuple_row

from streammesh.errors import ConfigError
from streammesh.sql.drivers.driver import MAX_CONNECTIONS, Driver, SqlResult, pyformat


def driver_for(source: Any) -> Driver | None:
    """Return the driver for a URL or a pool, or None for any other object."""
    if isinstance(source, str):
        return UrlDriver(source)
    return PoolDriver(source) if hasattr(source, "getconn") else None


def is_connection(value: object) -> bool:
    """Return whether ``value`` is a connection."""
    return isinstance(value, Connection | AsyncConnection)


def execute(connection: Any, statement: str, **values: Any) -> SqlResult | Awaitable[SqlResult]:
    """Run a statement. It is not prepared, because PgBouncer supports that only since version 1.21."""
    if isinstance(connection, AsyncConnection):
        return _execute_async(connection, statement, values)
    with connection.cursor(row_factory=tuple_row) as cursor:
        cursor.execute(pyformat(statement), values, prepare=False)
        return SqlResult(cursor.fetchall() if cursor.description else [], cursor.rowcount)


async def _execute_async(connection: Any, statement: str, values: dict[str, Any]) -> SqlResult:
    async with connection.cursor(row_factory=tuple_row) as cursor:
        await cursor.execute(pyformat(statement), values, prepare=False)
        return SqlResult(await cursor.fetchall() if cursor.description else [], cursor.rowcount)


class _PsycopgDriver(Driver):
    dialect = "postgresql"

    @contextmanager
    def session(self, connection: Any) -> Iterator[Any]:
        try:
            yield connection
        except Rollback:
            # The transaction block would swallow it, and the call would look like a commit without a result.
            raise ConfigError(
                "a transaction function raised psycopg.Rollback, so it wrote nothing and has no result; to roll back, "
                "raise another exception, such as Reject"
            ) from None

    @asynccontextmanager
    async def session_async(self, connection: Any) -> AsyncIterator[Any]:
        with self.session(connection):
            yield connection


class PoolDriver(_PsycopgDriver):
    """Takes connections from the application's ``ConnectionPool`` or ``AsyncConnectionPool``."""

    def __init__(self, pool: Any) -> None:
        # Both attributes may be functions, which return changing credentials.
        parameters = _parse(pool.conninfo) if isinstance(pool.conninfo, str) else {}
        self.database = (parameters | (pool.kwargs if isinstance(pool.kwargs, dict) else {})).get("dbname", "")
        self.supports_async = inspect.iscoroutinefunction(pool.getconn)
        self.supports_blocking = not self.supports_async
        self.execute = execute
        self._pool = pool

    @contextmanager
    def begin(self) -> Iterator[Any]:
        with self._pool.connection() as connection, connection.transaction():
            yield connection

    @asynccontextmanager
    async def begin_async(self) -> AsyncIterator[Any]:
        async with self._pool.connection() as connection, connection.transaction():
            yield connection


class UrlDriver(_PsycopgDriver):
    """Opens a connection for each transaction, so it works in any thread or event loop."""

    supports_blocking = supports_async = True

    def __init__(self, url: str) -> None:
        self._url = url
        self._options = {"connect_timeout": 10, **_parse(url), "autocommit": True, "prepare_threshold": None}
        self.database = self._options.get("dbname", "")
        self.execute = execute
        self._slots = threading.Semaphore(MAX_CONNECTIONS)
        self._slots_by_loop = WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]()

    @contextmanager
    def begin(self) -> Iterator[Any]:
        with self._slots, Connection.connect(**self._options) as connection, connection.transaction():
            yield connection

    @asynccontextmanager
    async def begin_async(self) -> AsyncIterator[Any]:
        slots = self._slots_by_loop.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(MAX_CONNECTIONS))
        async with slots, await AsyncConnection.connect(**self._options) as connection, connection.transaction():
            yield connection

    def for_relay(self) -> Driver:
        return _PersistentUrlDriver(self._url)


class _PersistentUrlDriver(UrlDriver):
    _connection: Connection[Any] | None = None

    @contextmanager
    def begin(self) -> Iterator[Any]:
        if self._connection is None or self._connection.closed:
            self._connection = Connection.connect(**self._options)
        with self._connection.transaction():
            yield self._connection

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()


def _parse(url: str) -> dict[str, Any]:
    """Return the connection parameters. The errors of libpq would quote a malformed password, or a part of it."""
    try:
        parameters: dict[str, Any] | None = conninfo_to_dict(url)
    except (ProgrammingError, UnicodeError):
        parameters = None
    if parameters is None or any("@" in parameters.get(name, "")[1:] for name in ("host", "port", "dbname")):
        raise ConfigError(
            "invalid PostgreSQL URL: expected postgresql://USER:PASSWORD@HOST:PORT/NAME with optional libpq "
            "parameters; percent-encode special characters in the password"
        )
    return parameters
