"""The driver for SQLAlchemy 2, with a synchronous or an async engine."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine, create_engine, event, make_url, text
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from streammesh.errors import ConfigError
from streammesh.sql_drivers.database_errors import is_read_only
from streammesh.sql_drivers.driver import Driver, SqlResult, Unpooled
from streammesh.sql_drivers.outside_writes import current_watch, note_statement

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


def driver_at(url: str) -> Driver:
    """Return the driver for a storage URL."""
    if make_url(url).get_driver_name() != "asyncpg":
        return SqlAlchemyDriver(create_engine(url), None)
    from sqlalchemy.ext.asyncio import create_async_engine

    # Behind PgBouncer, a prepared statement lasts only for its transaction, and other clients share its name.
    unnamed = {"statement_cache_size": 0, "prepared_statement_cache_size": 0, "prepared_statement_name_func": str}
    return SqlAlchemyDriver(create_async_engine(url, connect_args=unnamed), None)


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

    outside_write_fix = "use the session that the function receives, not Model.query, a global session or the engine"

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
        with self._engine.connect() as connection, _transaction(connection):
            yield connection

    @asynccontextmanager
    async def begin_async(self) -> AsyncIterator[Any]:
        async with self._engine.connect() as connection, _transaction_async(connection):
            yield connection

    @contextmanager
    def session(self, connection: Any) -> Iterator[Any]:
        with self._sessions(bind=connection, **_SESSION_OPTIONS) as session, _pinned(session, connection):
            yield session
            session.commit()

    @asynccontextmanager
    async def session_async(self, connection: Any) -> AsyncIterator[Any]:
        async with self._sessions(bind=connection, **_SESSION_OPTIONS) as session:
            with _pinned(session.sync_session, connection.sync_connection):
                yield session
                await session.commit()

    @contextmanager
    def unpooled(self) -> Iterator[Unpooled]:
        with _new_connection(self._engine) as connection:
            yield Unpooled(partial(_transaction, connection), connection.connection.driver_connection)

    @asynccontextmanager
    async def unpooled_async(self) -> AsyncIterator[Unpooled]:
        from sqlalchemy.ext.asyncio import AsyncConnection

        stack = ExitStack()
        try:
            connection: Connection = await greenlet_spawn(
                stack.enter_context, _new_connection(self._engine.sync_engine)
            )
            begin = partial(_transaction_async, AsyncConnection(self._engine, connection))
            yield Unpooled(begin, connection.connection.driver_connection)
        finally:
            await greenlet_spawn(stack.close)


@contextmanager
def _new_connection(engine: Engine) -> Iterator[Connection]:
    """Connect through an empty copy of the engine's pool, which has the same arguments and event listeners."""
    pool = engine.pool.recreate()
    try:
        with Connection(engine, pool.connect()) as connection:
            yield connection
    finally:
        pool.dispose()


@contextmanager
def _transaction(connection: Connection) -> Iterator[Any]:
    try:
        with connection.begin():
            _ensure_transaction(connection)
            yield connection
    except Exception as error:
        if is_read_only(error):
            connection.invalidate()
        raise


@asynccontextmanager
async def _transaction_async(connection: Any) -> AsyncIterator[Any]:
    try:
        async with connection.begin():
            await connection.run_sync(_ensure_transaction)
            yield connection
    except Exception as error:
        if is_read_only(error):
            await connection.invalidate()
        raise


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


# -- keeping a function's writes on the marker's connection


@contextmanager
def _pinned(session: Any, connection: Connection) -> Iterator[None]:
    """Replace the routes to the connection's own pool, and report changes that are left in other sessions."""
    route, schemas = session.get_bind, connection.get_execution_options().get("schema_translate_map")

    def get_bind(*args: Any, **arguments: Any) -> Any:
        nonlocal schemas
        chosen = route(*args, **arguments)
        # Even with the same URL, another pool may lead to another shard or tenant.
        if chosen is connection or chosen is arguments.get("bind") or chosen.engine.pool is not connection.engine.pool:
            return chosen
        # A class may choose the tenant's schema through its engine.
        if (wanted := chosen.get_execution_options().get("schema_translate_map")) != schemas:
            schemas = wanted
            connection.execution_options(schema_translate_map=wanted)
        return connection

    session.get_bind = get_bind
    try:
        yield
    finally:
        del session.get_bind
    if (watch := current_watch()) and (watch.unsaved or any(map(_has_changes, watch.sessions - {session}))):
        watch.report_unsaved()


def _has_changes(session: Session) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


@event.listens_for(Engine, "before_cursor_execute")
def _note_statement(connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
    note_statement(connection, statement)


@event.listens_for(Session, "after_begin")
@event.listens_for(Session, "after_attach")
@event.listens_for(Session, "loaded_as_persistent")
def _note_session(session: Session, *_: Any) -> None:
    if watch := current_watch():
        watch.sessions.add(session)


# Flask closes its session at the end of an application context, which may be inside the function.
@event.listens_for(Session, "pending_to_transient")
@event.listens_for(Session, "after_flush")
def _note_unsaved(session: Session, _: object) -> None:
    if (watch := current_watch()) and session.bind is not watch.connection:
        watch.unsaved.add(session)


@event.listens_for(Session, "after_commit")
@event.listens_for(Session, "after_soft_rollback")
def _note_decided(session: Session, *_: Any) -> None:
    if watch := current_watch():
        watch.unsaved.discard(session)


@event.listens_for(Session, "persistent_to_detached")
def _note_detached(session: Session, instance: object) -> None:
    if current_watch() and instance is not None and session.is_modified(instance):
        _note_unsaved(session, instance)
