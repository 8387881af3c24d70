"""The driver for SQLAlchemy 2, with a synchronous or an async engine."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from sqlalchemy import Connection, Engine, text
from sqlalchemy.orm import Session

from streammesh.errors import ConfigError
from streammesh.sql.drivers.driver import Driver, SqlResult

#: With a savepoint, a function that calls session.commit() cannot commit without its result.
_SESSION_OPTIONS = {"join_transaction_mode": "create_savepoint", "expire_on_commit": False}


def driver_for(source: Any) -> Driver | None:
    """Return the driver for an engine or a sessionmaker, or None for any other object."""
    sessions = source if hasattr(source, "class_") and hasattr(source, "kw") else None
    if sessions and (sessions.kw.get("binds") or sessions.kw.get("bind") is None):
        raise ConfigError("Database() needs a sessionmaker with a single engine, as in sessionmaker(engine)")
    engine = sessions.kw["bind"] if sessions else source
    if is_connection(engine) or not isinstance(getattr(engine, "sync_engine", engine), Engine):
        return None
    return SqlAlchemyDriver(engine, sessions)


def is_connection(value: object) -> bool:
    """Return whether ``value`` is a session or a connection."""
    return hasattr(value, "execute")


def execute(connection: Any, statement: str, **values: Any) -> SqlResult | Awaitable[SqlResult]:
    """Run a statement on a session or a connection."""
    if inspect.iscoroutinefunction(connection.execute):
        return _execute_async(connection, statement, values)
    return _result_of(connection.execute(text(statement), values))


async def _execute_async(connection: Any, statement: str, values: dict[str, Any]) -> SqlResult:
    return _result_of(await connection.execute(text(statement), values))


def _result_of(result: Any) -> SqlResult:
    return SqlResult(result.all(), 0) if result.returns_rows else SqlResult([], result.rowcount)


class SqlAlchemyDriver(Driver):
    """Takes connections from an engine's pool. ``sessions`` is the application's sessionmaker, if it gave one."""

    def __init__(self, engine: Any, sessions: Any) -> None:
        self.dialect = engine.dialect.name
        self.database = engine.url.database or ""
        self.supports_blocking = isinstance(engine, Engine)
        self.supports_async = not self.supports_blocking
        self.execute = execute
        self._engine = engine
        self._sessions: Any = sessions or Session
        if self.supports_async and not sessions:
            # This import needs greenlet, which synchronous applications may lack.
            from sqlalchemy.ext.asyncio import AsyncSession

            self._sessions = AsyncSession

    @contextmanager
    def begin(self) -> Iterator[Any]:
        with self._engine.begin() as connection:
            _ensure_transaction(connection)
            yield connection

    @asynccontextmanager
    async def begin_async(self) -> AsyncIterator[Any]:
        async with self._engine.begin() as connection:
            await connection.run_sync(_ensure_transaction)
            yield connection

    @contextmanager
    def session(self, connection: Any) -> Iterator[Any]:
        with self._sessions(bind=connection, **_SESSION_OPTIONS) as session:
            yield session
            session.commit()

    @asynccontextmanager
    async def session_async(self, connection: Any) -> AsyncIterator[Any]:
        async with self._sessions(bind=connection, **_SESSION_OPTIONS) as session:
            yield session
            await session.commit()


def _ensure_transaction(connection: Connection) -> None:
    """Make sure that the database has a real transaction, because SQLAlchemy leaves BEGIN to its driver."""
    pooled: Any = connection.connection
    if getattr(pooled.dbapi_connection, "autocommit", None) is True:
        raise ConfigError(
            "the engine is in autocommit mode, so it has no transactions; pass Database() an engine without that "
            "mode, such as engine.execution_options(isolation_level='READ COMMITTED')"
        )
    if connection.dialect.name == "sqlite" and not pooled.driver_connection.in_transaction:
        # sqlite3 does not begin a transaction before SAVEPOINT, so releasing the savepoint would commit.
        connection.exec_driver_sql("BEGIN")
