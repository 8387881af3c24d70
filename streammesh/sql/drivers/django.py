"""The driver for Django's database connections."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from django.db import connections, transaction

from streammesh.sql.database_errors import AFTER_COMMIT
from streammesh.sql.drivers.driver import MAX_CONNECTIONS, Driver, SqlResult, pyformat


def driver_for(source: Any) -> Driver | None:
    """Return the driver for ``connection`` or ``connections[alias]``, or None for any other object."""
    return DjangoDriver(source.alias) if is_connection(source) else None


def is_connection(value: object) -> bool:
    """Return whether ``value`` is a connection."""
    return hasattr(value, "vendor")


def execute(connection: Any, statement: str, **values: Any) -> SqlResult:
    """Run a statement on a connection."""
    with connection.cursor() as cursor:
        cursor.execute(pyformat(statement), values or None)
        return SqlResult(cursor.fetchall() if cursor.description else [], cursor.rowcount)


class DjangoDriver(Driver):
    """Uses the calling thread's connection for ``alias``. The relay's driver is ``persistent``."""

    supports_blocking, supports_async, passes_connection = True, False, False

    def __init__(self, alias: str, *, persistent: bool = False) -> None:
        self.dialect = connections[alias].vendor
        self.database = str(connections[alias].settings_dict["NAME"] or "")
        self.execute = execute
        self._alias, self._persistent = alias, persistent
        self._slots = threading.Semaphore(MAX_CONNECTIONS)

    @contextmanager
    def begin(self) -> Iterator[Any]:
        connection = self.current_connection()
        pooled = connection.settings_dict["OPTIONS"].get("pool")
        # Outside a request, nothing else closes a connection or returns it to Django's pool.
        release = connection.connection is None and bool(pooled or not self._persistent)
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
                release = release or not connection.is_usable()
            raise
        finally:
            if release:
                connection.close()

    def current_connection(self) -> Any:
        return connections[self._alias]

    def in_transaction(self) -> bool:
        return bool(self.current_connection().in_atomic_block)

    def for_relay(self) -> Driver:
        return DjangoDriver(self._alias, persistent=True)

    def close(self) -> None:
        self.current_connection().close()
