"""The public entry point for an application's SQL database."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from datetime import timedelta
from functools import partial
from pathlib import PurePath
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError
from streammesh.sql.outbox import TransactionalOutbox
from streammesh.sql.relay import OutboxRelay
from streammesh.sql.statements import Statements
from streammesh.sql.tables import Table
from streammesh.sql.transactions import exactly_once
from streammesh.sql_drivers.selection import driver_for
from streammesh.wire.names import check_id
from streammesh.wire.option_checks import seconds


class _AnyConnection(Protocol):
    def commit(self) -> Any: ...


class _BlockingConnection(Protocol):
    def commit(self) -> None: ...


class _AsyncConnection(Protocol):
    async def commit(self) -> None: ...


P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C", bound=_AnyConnection)


class _TransactionDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> Callable[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Callable[P, R]: ...


class Database:
    """An application's PostgreSQL or SQLite database. Creating this object opens no connection.

    - ``source``: A SQLAlchemy engine or sessionmaker, a psycopg pool, a ``postgresql://`` URL for psycopg, or Django's
      ``connection``. Engines, sessionmakers and pools may be async.
    - ``retention``: The age at which `relay` deletes the marker of a `transaction`, in seconds or as a timedelta.
      A retry after that time repeats the write.
    - ``keep_sent``: How long `relay` keeps a sent row, to send it again if Redis loses it. Make it longer than the age
      of any Redis backup that you would restore. It is at most ``retention``.
    - ``schema``: The existing PostgreSQL schema for streammesh's tables, whatever a connection's ``search_path`` is.
      SQLite ignores it.
    - ``name``: The outbox's name in logs, metrics and ``doctor``. The default is the database's name, followed by any
      ``schema`` other than ``public``.

    Raises `ConfigError` for any other source or kind of database.
    """

    def __init__(
        self,
        source: Any,
        *,
        retention: float | timedelta = timedelta(days=30),
        keep_sent: float | timedelta = timedelta(days=2),
        schema: str | None = None,
        name: str | None = None,
    ) -> None:
        self._driver = driver_for(source)
        self._statements = Statements(self._driver.dialect, _checked_schema(schema))
        schema = self._statements.schema
        self._outbox = Table("streammesh_outbox", self._driver, schema, needs_relay=True)
        self._markers = Table("streammesh_done", self._driver, schema)
        self._retention = seconds(retention, "retention", least=1)
        # Without its marker, work that is sent again would commit twice.
        self._keep_sent = min(seconds(keep_sent, "keep_sent", least=1), self._retention)
        # Outboxes with one name would share their reports, and only one of them would get an erasure.
        suffix = "" if schema in (None, "public") else f".{schema}"
        default_name = (PurePath(self._driver.database).name or "default") + suffix
        self._name = default_name if name is None else check_id(name, "name")

    def create_tables(self) -> Any:
        """Create the tables ``streammesh_outbox``, ``streammesh_sent`` and ``streammesh_done``, unless they exist.

        Await the call if the source is async. Several processes may call it concurrently.
        """
        self._outbox.forget_schema()
        self._markers.forget_schema()
        if not self._driver.supports_blocking:
            return self._create_tables_async()
        with self._driver.begin() as connection:
            found = self._driver.execute(connection, self._statements.tables_exist, schema=self._statements.schema)
            for statement in self._statements.create_tables(*found.rows[0]):
                self._driver.execute(connection, statement)
        return None

    async def _create_tables_async(self) -> None:
        async with self._driver.begin_async() as connection:
            found = await self._driver.execute(
                connection, self._statements.tables_exist, schema=self._statements.schema
            )
            for statement in self._statements.create_tables(*found.rows[0]):
                await self._driver.execute(connection, statement)

    @overload
    def outbox(self, tx: _BlockingConnection | None = None) -> TransactionalOutbox[str]: ...
    @overload
    def outbox(self, tx: _AsyncConnection) -> TransactionalOutbox[Coroutine[Any, Any, str]]: ...
    def outbox(self, tx: Any = None) -> TransactionalOutbox[Any]:
        """Return the outbox of the transaction on ``tx``.

        ``tx`` is a SQLAlchemy session or connection, or a psycopg connection. With Django, omit it.
        """
        connection = self._driver.current_connection() if tx is None else tx
        return TransactionalOutbox(connection, self._statements, self._outbox)

    async def relay(self, mesh: Mesh) -> AsyncIterator[None]:
        """Move the outbox to ``mesh`` while an agent runs. Register it with ``agent.lifespan(db.relay)``.

        Any number of agents may run the relay, but all must belong to one mesh. The relay waits through outages of
        the database and of Redis. Raises `ConfigError` for an in-memory SQLite database.
        """
        file = self._driver.database
        if not self._statements.postgres and (not file or ":memory:" in file or "mode=memory" in file):
            raise ConfigError("the relay needs a separate connection, so it cannot use in-memory SQLite; use a file")
        relay = OutboxRelay(mesh, self._driver, self._statements, self._name, self._retention, self._keep_sent)
        async with relay.running():
            yield

    @overload
    def transaction(self, function: Callable[Concatenate[C, P], R], /) -> Callable[P, R]: ...
    @overload
    def transaction(self, function: Callable[P, R], /) -> Callable[P, R]: ...
    @overload
    def transaction(self, /, *, name: str | None = None, ignore: Collection[str] = ()) -> _TransactionDecorator: ...
    def transaction(self, function: Any = None, /, *, name: str | None = None, ignore: Collection[str] = ()) -> Any:
        """Decorate a function so that it runs in a transaction that commits once for each task or step.

        The function receives a SQLAlchemy session or a psycopg connection as its first argument, which callers omit.
        With Django, it receives nothing and runs in ``atomic``. Its result is stored as JSON and deserialized by the
        return annotation. A later attempt returns that result without calling the function. Failures are not stored.
        Outside a task or step, every call commits.

        - ``name``: Identifies the function within a task or step. The default is its ``__qualname__``. It does not
          change the name of a step.
        - ``ignore``: The parameters that may differ between attempts, such as a timestamp, or that are not JSON. If
          the function is the handler or step itself, all are ignored. If a workflow calls the function as a task,
          the named ones do not change that task's idempotency key.

        A call raises `ConfigError` in workflow code, in a batch handler and inside another transaction function. So
        does a call after a successful call in the same attempt, or after a commit with other arguments in an earlier
        attempt. If the attempt is stopped before the commit, the call rolls back and raises ``CancelledError``.
        A call that begins after the handler has seen the stop, such as a checkpoint, still commits.
        """
        name = None if name is None else check_id(name, "transaction name")
        decorate = partial(
            exactly_once,
            name=name,
            ignore=ignore,
            driver=self._driver,
            statements=self._statements,
            markers=self._markers,
        )
        return decorate if function is None else decorate(function)

    def __repr__(self) -> str:
        return f"Database({self._name!r})"


def _checked_schema(schema: object) -> str | None:
    # PostgreSQL would silently shorten a longer name.
    if schema is None or (isinstance(schema, str) and schema.isprintable() and 0 < len(schema.encode()) <= 63):
        return schema
    raise ConfigError(f"invalid schema={schema!r:.80}; pass a schema's name of 1 to 63 bytes, such as 'public'")
