"""Lets the agents of a test work inside the transaction of a Django ``TestCase``, where they see its rows.

Each thread of an agent gets its own Django connection object on the test's socket. That object behaves as in
production: it is in autocommit mode, has its own ``atomic`` blocks and runs ``on_commit`` callbacks. Its transactions
are savepoints of the test's transaction. Handlers still run concurrently; their statements and transactions take turns.
"""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from itertools import islice
from typing import Any
from unittest.mock import patch

from django.conf import settings
from django.db import connections
from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from streammesh.integrations.under_test import in_test_worker

#: A transaction that lasts this long may be waiting for another handler, which then works inside it.
LONGEST_TURN_S = 5.0


def open_transactions() -> list[Any]:
    """Return the calling thread's connections that are inside ``atomic``."""
    opened = connections.all(initialized_only=True) if settings.configured else []
    return [connection for connection in opened if connection.in_atomic_block]


@contextmanager
def shared_with_agents(opened: Sequence[Any]) -> Iterator[None]:
    """Make the agents that the testing tools start use the transactions of ``opened``."""
    # One turn for all databases, so that two handlers cannot each hold the one that the other needs.
    turn = _Turn()
    with ExitStack() as stack:
        for connection in opened:
            stack.enter_context(connection.execute_wrapper(partial(_execute_in_turn, turn)))
            if connection.vendor == "sqlite":
                stack.enter_context(patch.object(connection, "create_cursor", partial(_buffered_cursor, connection)))
        # Django has no hook for the connections of threads that it does not start, such as that of sync_to_async.
        stack.enter_context(patch.object(connections, "_connections", _Storage(connections._connections, opened, turn)))
        yield


class _Turn:
    """Decides which thread may use the test's connections."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._thread: int | None = None
        self._since = 0.0
        self._own = threading.local()

    def enter(self) -> None:
        """Wait for the turn. Calls can be nested."""
        with self._changed:
            if self._thread != threading.get_ident():
                while self._thread is not None and (left := self._since + LONGEST_TURN_S - time.monotonic()) > 0:
                    self._changed.wait(left)
                self._thread, self._since = threading.get_ident(), time.monotonic()
            self._own.depth = getattr(self._own, "depth", 0) + 1

    def leave(self) -> None:
        with self._changed:
            self._own.depth -= 1
            if not self._own.depth and self._thread == threading.get_ident():
                self._thread = None
                self._changed.notify_all()

    @contextmanager
    def taken(self) -> Iterator[None]:
        self.enter()
        try:
            yield
        finally:
            self.leave()


def _execute_in_turn(turn: _Turn, execute: Callable[..., Any], *statement: Any) -> Any:
    with turn.taken():
        return execute(*statement)


class _BufferedCursor(SQLiteCursorWrapper):  # type: ignore[misc]
    """Reads all rows within the turn. SQLite cannot start a savepoint while another statement is in progress."""

    _rows: Iterator[Any] = iter(())

    def execute(self, query: str, params: Any = None) -> Any:
        super().execute(query, params)
        self._rows = iter(sqlite3.Cursor.fetchall(self))
        return self

    def __next__(self) -> Any:
        return next(self._rows)

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Any]:
        return list(islice(self._rows, size))

    def fetchall(self) -> list[Any]:
        return list(self._rows)


def _buffered_cursor(connection: Any, name: str | None = None) -> Any:
    return connection.connection.cursor(factory=_BufferedCursor)


class _Joined:
    """A mixin for a database backend that replaces its transactions with savepoints on the connection of ``test``."""

    def __init__(self: Any, test: Any, turn: _Turn) -> None:
        # A server-side cursor would fetch outside the turn.
        super().__init__({**test.settings_dict, "DISABLE_SERVER_SIDE_CURSORS": True}, test.alias)  # type: ignore[call-arg]
        self._test, self._turn, self._in_savepoint = test, turn, False
        self.execute_wrappers.append(self._execute)
        if self.vendor == "sqlite":
            self.create_cursor = partial(_buffered_cursor, self)

    def connect(self: Any) -> None:
        self.connection, self.autocommit = self._test.connection, True
        self.in_atomic_block = self.needs_rollback = self.closed_in_transaction = self.errors_occurred = False
        self.savepoint_ids: list[str | None] = []
        self.atomic_blocks: list[object] = []

    def is_usable(self) -> bool:
        return True

    def _close(self: Any) -> None:
        self._rollback()
        self._set_autocommit(True)

    def _execute(self: Any, execute: Callable[..., Any], *statement: Any) -> Any:
        with self._turn.taken():
            if self._in_savepoint or self.vendor != "postgresql":
                return execute(*statement)
            # On PostgreSQL, a failed statement would abort the test's whole transaction.
            self._set_autocommit(False)
            try:
                return execute(*statement)
            except BaseException:
                self._rollback()
                raise
            finally:
                self._set_autocommit(True)

    def _start_transaction_under_autocommit(self: Any) -> None:
        self._set_autocommit(False)

    def _set_autocommit(self: Any, autocommit: bool) -> None:
        if autocommit != self._in_savepoint:
            return
        with self._turn.taken():
            self._in_savepoint = not autocommit
            if autocommit:
                self._turn.leave()
            else:
                self._turn.enter()
            self._send(self.ops.savepoint_commit_sql if autocommit else self.ops.savepoint_create_sql)

    def _commit(self: Any) -> None:
        if self._in_savepoint:
            self._send(self.ops.savepoint_commit_sql, self.ops.savepoint_create_sql)

    def _rollback(self: Any) -> None:
        if self._in_savepoint:
            self._send(self.ops.savepoint_rollback_sql)

    def _send(self: Any, *statements: Callable[[str], str]) -> None:
        with self._turn.taken(), self.wrap_database_errors:
            cursor = self.connection.cursor()
            for statement in statements:
                cursor.execute(statement(f"streammesh_{id(self)}"))
            cursor.close()


@cache
def _joined_backend(backend: type) -> type:
    return type(backend.__name__, (_Joined, backend), {})


class _Storage:
    """Stands in for the thread-local storage of ``django.db.connections``. Code outside the agents sees no change."""

    def __init__(self, original: Any, opened: Sequence[Any], turn: _Turn) -> None:
        tests = {connection.alias: connection for connection in opened}
        vars(self).update(_original=original, _tests=tests, _turn=turn, _joined=threading.local())

    def _storage_of(self, alias: str) -> Any:
        return self._joined if alias in self._tests and in_test_worker.get() else self._original

    def __getattr__(self, alias: str) -> Any:
        storage = self._storage_of(alias)
        if storage is self._joined and not hasattr(storage, alias):
            test = self._tests[alias]
            setattr(storage, alias, _joined_backend(test.__class__)(test, self._turn))
        return getattr(storage, alias)

    def __setattr__(self, alias: str, connection: Any) -> None:
        setattr(self._storage_of(alias), alias, connection)

    def __delattr__(self, alias: str) -> None:
        delattr(self._storage_of(alias), alias)
