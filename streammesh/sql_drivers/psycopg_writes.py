"""Reports the statements on connections that a transaction function takes from the application's psycopg pool.

Psycopg has no event for statements, so such a connection gets a subclass of its ``cursor_factory``.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any
from weakref import WeakSet

from psycopg.sql import Composable

from streammesh.sql_drivers.outside_writes import current_watch, note_statement

_watched_pools = WeakSet[Any]()


def watch_pool(pool: Any) -> None:
    """Wrap the pool's ``getconn``, which ``connection()`` calls too."""
    if pool in _watched_pools:
        return
    _watched_pools.add(pool)
    take = pool.getconn

    def getconn(*args: Any, **kwargs: Any) -> Any:
        return _watched(take(*args, **kwargs))

    async def getconn_async(*args: Any, **kwargs: Any) -> Any:
        return _watched(await take(*args, **kwargs))

    pool.getconn = functools.wraps(take)(getconn_async if inspect.iscoroutinefunction(take) else getconn)


def _watched(connection: Any) -> Any:
    factory = connection.cursor_factory
    if current_watch() and isinstance(factory, type) and not issubclass(factory, _Reporting):
        connection.cursor_factory = _reporting(connection.cursor_factory)
    return connection


class _Reporting:
    """A mixin for blocking and async cursors."""

    __slots__ = ()

    def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
        _report(self, query)
        return super().execute(query, *args, **kwargs)  # type: ignore[misc]

    def executemany(self, query: Any, *args: Any, **kwargs: Any) -> Any:
        _report(self, query)
        return super().executemany(query, *args, **kwargs)  # type: ignore[misc]

    def copy(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
        _report(self, statement)
        return super().copy(statement, *args, **kwargs)  # type: ignore[misc]


@functools.lru_cache(maxsize=256)
def _reporting(cursor_class: type) -> type:
    return type(cursor_class.__name__, (_Reporting, cursor_class), {"__slots__": ()})


def _report(cursor: Any, query: Any) -> None:
    if current_watch():
        query = query.as_bytes(cursor) if isinstance(query, Composable) else query
        note_statement(cursor.connection, query.decode(errors="replace") if isinstance(query, bytes) else query)
