"""Runs statements on the application's connections, whose ``search_path`` may be that of a tenant.

Without a fixed schema, a table is the one that the connection finds, because a tenant or a second database may have its
own tables and relay. If the connection finds none, it is the one that a new connection finds, as the relay's does.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from contextvars import Context
from functools import partial
from typing import Any, NamedTuple

from streammesh.sql.relay_connection import RelayConnection
from streammesh.sql.statements import Statements, qualified
from streammesh.sql_drivers.driver import Driver, SqlResult
from streammesh.text.printable import logger

_log = logger("streammesh.sql")

Execute = Callable[..., Any]


class _Found(NamedTuple):
    """The schema in which a connection's ``search_path`` finds the table, and whether another schema has one."""

    schema: str | None
    elsewhere: bool


class Table:
    """One of streammesh's tables. If it ``needs_relay``, the first use of a tenant's copy logs a warning."""

    def __init__(self, name: str, driver: Driver, schema: str | None, *, needs_relay: bool = False) -> None:
        self._name, self._driver, self._fixed, self._warns = name, driver, schema, needs_relay
        self._lookup = Statements.find_schema.format(name) if driver.dialect == "postgresql" and not schema else ""
        self.forget_schema()

    def forget_schema(self) -> None:
        """Ask a new connection again when its schema is next needed."""
        #: None until a new connection has answered, and '' if it has found no table.
        self._default: str | None = None

    def query(self, execute: Execute, statement: str, /, **values: Any) -> Any:
        """Return ``execute(statement, **values)`` with the table's name qualified. That may be an awaitable."""
        if not self._lookup:
            return _execute_in(self._fixed, execute, statement, **values)
        if inspect.isawaitable(result := execute(self._lookup)):
            return self._query_async(execute, result, statement, values)
        return _execute_in(self._resolve(result), execute, statement, **values)

    def bind(self, execute: Execute) -> Execute:
        """Return a version of ``execute`` that keeps to the present table, even if ``search_path`` changes."""
        return partial(_execute_in, self._resolve(execute(self._lookup)) if self._lookup else self._fixed, execute)

    async def bind_async(self, execute: Execute) -> Execute:
        """Like `bind`, for an async connection."""
        schema = await self._resolve_async(execute(self._lookup)) if self._lookup else self._fixed
        return partial(_execute_in, schema, execute)

    async def _query_async(
        self, execute: Execute, result: Awaitable[SqlResult], statement: str, values: dict[str, Any]
    ) -> Any:
        return await _execute_in(await self._resolve_async(result), execute, statement, **values)

    def _resolve(self, result: SqlResult) -> str | None:
        if self._needs_default(found := _Found(*result.rows[0])):
            # This thread may already have an event loop.
            with ThreadPoolExecutor(1) as thread:
                thread.submit(Context().run, asyncio.run, self._find_default(found)).result()
        return self._choose_schema(found)

    async def _resolve_async(self, result: Awaitable[SqlResult]) -> str | None:
        if self._needs_default(found := _Found(*(await result).rows[0])):
            # The application's connection hooks may take the tenant from a context variable.
            await asyncio.create_task(self._find_default(found), context=Context())
        return self._choose_schema(found)

    def _needs_default(self, found: _Found) -> bool:
        if not found.elsewhere:
            return False
        if found.schema is None:
            # A migration may have created the table since a new connection found none.
            return not self._default
        return self._warns and self._default is None

    async def _find_default(self, found: _Found) -> None:
        try:
            async with aclosing(RelayConnection(self._driver)) as connection, connection.begin() as tx:
                self._default = _Found(*(await tx.query(self._lookup)).rows[0]).schema or ""
        except Exception:
            if found.schema is None:
                raise
            # Only the warning needs the answer, and the relay also reports rows that wait in a copy.
            self._warns = False

    def _choose_schema(self, found: _Found) -> str | None:
        if self._warns and found.schema and found.elsewhere and found.schema != self._default:
            self._warns = False
            _log.warning(
                "search_path leads to the %s in schema %r, which this Database's relay may not read; run a relay for "
                "each schema that has this table, or retire the copies and pass schema=: see "
                "docs/reference/sql.md#tenant-schemas-and-roles",
                self._name,
                found.schema,
            )
        return found.schema or self._default


def _execute_in(schema: str | None, execute: Execute, statement: str, /, **values: Any) -> Any:
    return execute(qualified(statement, schema), **values)
