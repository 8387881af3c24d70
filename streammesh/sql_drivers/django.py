"""The driver for Django's database connections."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from typing import Any

from django.db import connections, transaction

from streammesh.sql_drivers.database_errors import AFTER_COMMIT, is_read_only
from streammesh.sql_drivers.driver import MAX_CONNECTIONS, Driver, SqlResult, Unpooled, pyformat
from streammesh.sql_drivers.outside_writes import note_statement


def driver_for(source: Any) -> Driver | None:
    """Return the driver for ``connection`` or ``connections[alias]``, or None for any other object."""
    return DjangoDriver(source.alias) if is_connection(source) else None


def is_connection(value: object) -> bool:
    return hasattr(value, "vendor")


def execute(connection: Any, statement: str, **values: Any) -> SqlResult:
    """Run a statement on a connection."""
    with connection.cursor() as cursor:
        cursor.execute(pyformat(statement), values or None)
        return SqlResult(cursor.fetchall() if cursor.description else [], cursor.rowcount)


class DjangoDriver(Driver):
    """Uses the calling thread's connection for ``alias``."""

    supports_blocking, supports_async, passes_connection = True, False, False

    def __init__(self, alias: str) -> None:
        self.dialect = connections[alias].vendor
        self.database = str(connections[alias].settings_dict["NAME"] or "")
        self.execute = execute
        self.outside_write_fix = f"write only to the database {alias!r}, and check using= and your routers"
        self._alias = alias
        self._slots = threading.Semaphore(MAX_CONNECTIONS)

    @contextmanager
    def begin(self) -> Iterator[Any]:
        connection = self.current_connection()
        pooled = connection.settings_dict["OPTIONS"].get("pool")
        # Outside a request, nothing else closes a connection or returns it to Django's pool.
        release = connection.connection is None
        with self._slots if release and not pooled else nullcontext(), self._atomic(connection, release):
            yield connection

    @contextmanager
    def _atomic(self, connection: Any, release: bool) -> Iterator[None]:
        outermost, committed = not connection.in_atomic_block, list[bool]()
        try:
            with transaction.atomic(using=self._alias):
                if outermost:
                    connection.on_commit(lambda: committed.append(True))
                yield
        except Exception as error:
            if committed:
                error.add_note(AFTER_COMMIT)
            # Django does not reconnect until a broken connection is closed.
            if outermost and connection.connection is not None:
                if read_only := is_read_only(error):
                    # Django alone would return it to its pool.
                    connection.connection.close()
                release = release or read_only or not connection.is_usable()
            raise
        finally:
            if release:
                connection.close()

    def current_connection(self) -> Any:
        return connections[self._alias]

    def in_transaction(self) -> bool:
        return bool(self.current_connection().in_atomic_block)

    @contextmanager
    def session(self, connection: Any) -> Iterator[Any]:
        with ExitStack() as stack:
            for other in connections.all():
                # `execute_wrapper` removes the last wrapper, which a `connection_created` receiver may have added.
                other.execute_wrappers.insert(0, _note_statement)
                stack.callback(other.execute_wrappers.remove, _note_statement)
            yield connection

    @contextmanager
    def unpooled(self) -> Iterator[Unpooled]:
        with closing(self.current_connection()) as connection:
            # This object belongs to the calling thread, but all threads share its settings.
            options = {name: value for name, value in connection.settings_dict["OPTIONS"].items() if name != "pool"}
            connection.settings_dict = connection.settings_dict | {"OPTIONS": options}
            connection.ensure_connection()
            yield Unpooled(self.begin, connection.connection)


def _note_statement(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    note_statement(context["connection"], sql)
    return execute(sql, params, many, context)
