"""Classifies and describes the errors of database libraries, without importing those libraries."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from streammesh.wire.error_text import message_of

#: The note on an error that must not cause a retry of the transaction.
AFTER_COMMIT = "an on_commit callback raised this error after the transaction had committed"

_LIBRARIES = ("sqlalchemy", "django.db", "psycopg", "asyncpg", "sqlite3")
#: The connection errors that psycopg detects itself. They have no SQLSTATE.
_CLIENT_ERRORS = ("OperationalError", "ConnectionTimeout")
_SQLITE_BUSY = 5
_MISSING_TABLE_FIX = "create the tables of streammesh.sql with a migration, or call db.create_tables()"


class UnusableConnection(ConnectionError):
    """A dedicated connection is silent, or leads to a read-only server."""


def is_conflict(error: BaseException) -> bool:
    """Return whether a concurrent transaction caused the error: a serialization failure, a deadlock or a busy file."""
    return any(
        _sqlstate(layer) in ("40001", "40P01") or getattr(layer, "sqlite_errorcode", 0) & 0xFF == _SQLITE_BUSY
        for layer in _layers(error)
    )


def is_disconnect(error: BaseException) -> bool:
    """Return whether the connection to PostgreSQL was lost, could not be opened or leads to a read-only server."""
    if isinstance(error, UnusableConnection) or is_read_only(error):
        return True
    return any(
        getattr(layer, "connection_invalidated", False)
        or _sqlstate(layer).startswith(("08", "57P0", "53300"))
        or (type(layer).__module__.startswith("psycopg") and type(layer).__name__ in _CLIENT_ERRORS)
        for layer in _layers(error)
    )


def is_read_only(error: BaseException) -> bool:
    """Return whether the server accepts no writes, as when the primary's address leads to a replica in a failover."""
    return any(
        _sqlstate(layer) == "25006"
        # A replica already rejects BEGIN with SERIALIZABLE or READ WRITE, as an unsupported feature.
        or (_sqlstate(layer) == "0A000" and re.search("hot standby|during recovery", str(layer)))
        for layer in _layers(error)
    )


def is_pool_timeout(error: BaseException) -> bool:
    """Return whether a pool of SQLAlchemy or psycopg had no free connection in time."""
    return any(type(layer).__name__ in ("TimeoutError", "PoolTimeout") for layer in _layers(error))


def sqlstate_of(error: BaseException) -> str:
    """Return the SQLSTATE, or ''. A constraint or a missing table in SQLite gets the code that PostgreSQL has."""
    for layer in _layers(error):
        if type(layer).__module__ == "sqlite3":
            return "23000" if type(layer).__name__ == "IntegrityError" else "42P01" * ("no such table" in str(layer))
        if state := _sqlstate(layer):
            return state
    return ""


def describe(error: BaseException) -> str:
    """Describe an error in one line. Wrappers and further lines are omitted, because they can quote a payload."""
    innermost = [error, *_layers(error)][-1]
    first_line = message_of(innermost).partition("\n")[0]
    return f"{type(innermost).__name__}: {first_line}" + (f"; {_MISSING_TABLE_FIX}" if _lacks_table(error) else "")


@contextmanager
def explain_missing_table() -> Iterator[None]:
    """Add the fix to a database's error about a missing streammesh table."""
    try:
        yield
    except Exception as error:
        if _lacks_table(error) and _MISSING_TABLE_FIX not in getattr(error, "__notes__", ()):
            error.add_note(_MISSING_TABLE_FIX)
        raise


def _lacks_table(error: BaseException) -> bool:
    return any(
        (_sqlstate(layer) == "42P01" or "no such table" in str(layer))
        and re.search("streammesh_(outbox|done)", str(layer))
        for layer in _layers(error)
    )


def _layers(error: BaseException | None) -> Iterator[BaseException]:
    """Yield a library's error and the errors that it wraps. An error that the application raised has no layers."""
    while error is not None and type(error).__module__.startswith(_LIBRARIES):
        yield error
        error = error.__cause__


def _sqlstate(error: BaseException) -> str:
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")
