"""The drivers for psycopg 3, with a URL or a connection pool."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from psycopg import AsyncConnection, Connection, ProgrammingError, Rollback
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import tuple_row

from streammesh.errors import ConfigError
from streammesh.sql_drivers.database_errors import is_read_only
from streammesh.sql_drivers.driver import MAX_CONNECTIONS, Driver, SqlResult, Unpooled, pyformat
from streammesh.sql_drivers.outside_writes import note_statement
from streammesh.sql_drivers.psycopg_writes import watch_pool


def driver_for(source: Any) -> Driver | None:
    """Return the driver for a URL or a pool, or None for any other object."""
    if isinstance(source, str):
        return UrlDriver(source)
    return PoolDriver(source) if hasattr(source, "getconn") else None


def driver_at(url: str) -> Driver:
    """Return the driver for a storage URL. Psycopg would read the text of a SQL_ASCII database as bytes."""
    return UrlDriver(f"{url}{'&' if '?' in url else '?'}client_encoding=utf8")


def is_connection(value: object) -> bool:
    return isinstance(value, Connection | AsyncConnection)


def execute(connection: Any, statement: str, **values: Any) -> SqlResult | Awaitable[SqlResult]:
    """Run a statement. It is not prepared, because PgBouncer supports that only since version 1.21."""
    note_statement(connection, statement)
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
    def session(self, connection: Any) -> Iterator[Any]:
        # A process that only uses the outbox keeps its pool unchanged.
        watch_pool(self._pool)
        with super().session(connection):
            yield connection

    @contextmanager
    def begin(self) -> Iterator[Any]:
        with self._pool.connection() as connection, _transaction(connection):
            yield connection

    @asynccontextmanager
    async def begin_async(self) -> AsyncIterator[Any]:
        async with self._pool.connection() as connection, _transaction_async(connection):
            yield connection

    @contextmanager
    def unpooled(self) -> Iterator[Unpooled]:
        url, options = (value() if callable(value) else value for value in (self._pool.conninfo, self._pool.kwargs))
        with self._pool.connection_class.connect(url or "", **(options or {})) as connection:
            # The callback may set the role or the schema. It has no public name.
            if configure := getattr(self._pool, "_configure", None):
                configure(connection)
            yield Unpooled(partial(_transaction, connection), connection)

    @asynccontextmanager
    async def unpooled_async(self) -> AsyncIterator[Unpooled]:
        settings = (value() if callable(value) else value for value in (self._pool.conninfo, self._pool.kwargs))
        url, options = [await value if inspect.isawaitable(value) else value for value in settings]
        async with await self._pool.connection_class.connect(url or "", **(options or {})) as connection:
            if configure := getattr(self._pool, "_configure", None):
                await configure(connection)
            yield Unpooled(partial(_transaction_async, connection), connection)


class UrlDriver(_PsycopgDriver):
    """Opens a connection for each transaction, so it works in any thread or event loop."""

    supports_blocking = supports_async = True

    def __init__(self, url: str) -> None:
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

    @contextmanager
    def unpooled(self) -> Iterator[Unpooled]:
        with Connection.connect(**self._options) as connection:
            yield Unpooled(partial(_transaction, connection), connection)


@contextmanager
def _transaction(connection: Any) -> Iterator[Any]:
    with _closed_if_read_only(connection), connection.transaction():
        yield connection


@asynccontextmanager
async def _transaction_async(connection: Any) -> AsyncIterator[Any]:
    with _closed_if_read_only(connection):
        async with connection.transaction():
            yield connection


@contextmanager
def _closed_if_read_only(connection: Any) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if is_read_only(error):
            # With the pool's option `close_returns`, `close` would keep the connection open.
            connection.pgconn.finish()
        raise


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
