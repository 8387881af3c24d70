"""The interface that hides the differences between database libraries."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Any, NamedTuple

#: ``execute(connection, statement, **values)`` returns `SqlResult`, or an awaitable if the connection is async.
Execute = Callable[..., Any]

#: The concurrent transactions without a pool. Without a limit, a backlog of runs would use up the server's connections.
MAX_CONNECTIONS = 10


class SqlResult(NamedTuple):
    """The rows that a statement returned, and the number of rows that it changed."""

    rows: Sequence[Sequence[Any]]
    changed: int


class Unpooled(NamedTuple):
    """A connection that has the application's settings, but takes no place in its pool."""

    #: Like `Driver.begin` or `Driver.begin_async`.
    begin: Callable[[], Any]
    #: The connection object of psycopg, asyncpg or a similar library.
    raw: Any


class Driver:
    """Opens transactions on one database. A subclass implements the blocking methods, the async methods or both."""

    #: "postgresql", "sqlite" or the name of an unsupported database.
    dialect: str
    #: The database's name or file. It contains no credentials.
    database: str
    supports_blocking: bool
    supports_async: bool
    execute: Execute
    #: Whether a transaction function receives a session or connection as its first argument.
    passes_connection = True
    #: How a transaction function keeps its writes on the marker's connection.
    outside_write_fix = "use the connection that the function receives"

    def begin(self) -> AbstractContextManager[Any]:
        """Open a transaction and provide its connection. It commits unless the block raises.

        A connection to a read-only server is closed, so that the next one resolves the address again.
        """
        raise NotImplementedError

    def begin_async(self) -> AbstractAsyncContextManager[Any]:
        """Like `begin`, for an async connection."""
        raise NotImplementedError

    def session(self, connection: Any) -> AbstractContextManager[Any]:
        """Provide the object through which a transaction function uses ``connection``."""
        return nullcontext(connection)

    def session_async(self, connection: Any) -> AbstractAsyncContextManager[Any]:
        """Like `session`, for an async connection."""
        return nullcontext(connection)

    def current_connection(self) -> Any:
        """Return this thread's implicit connection, or None if the library has none."""

    def in_transaction(self) -> bool:
        """Return whether `begin` would only open a savepoint in the caller's transaction."""
        return False

    def unpooled(self) -> AbstractContextManager[Unpooled]:
        """Open a new connection for the block. The calling thread must do nothing else."""
        raise NotImplementedError

    def unpooled_async(self) -> AbstractAsyncContextManager[Unpooled]:
        """Like `unpooled`, for an async connection."""
        raise NotImplementedError


def pyformat(statement: str) -> str:
    """Convert ``:name`` parameters to ``%(name)s``."""
    return re.sub(r":(\w+)", r"%(\1)s", statement)
