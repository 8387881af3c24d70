"""Runs statements on the application's connections, whose ``search_path`` may be that of a tenant.

A table is the one that the connection finds, because a tenant or a second database may have its own tables and relay.
If the connection finds none, it is the one that a new connection finds, because the relay has such a connection.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from contextvars import Context
from functools import partial
from typing import Any

from streammesh.sql.drivers.driver import Driver, SqlResult
from streammesh.sql.relay_connection import RelayConnection
from streammesh.sql.statements import Statements
from streammesh.text.printable import logger

_log = logger("streammesh.sql")

Execute = Callable[..., Any]


class Table:
    """One of streammesh's tables. If it ``needs_relay``, the first use of a tenant's copy logs a warning."""

    def __init__(self, name: str, driver: Driver, *, needs_relay: bool = False) -> None:
        self._name, self._driver, self._warns = name, driver, needs_relay
        self._lookup = Statements.find_schema.format(name) if driver.dialect == "postgresql" else ""
        self.forget_schema()

    def forget_schema(self) -> None:
        """Ask a new connection again when its schema is next needed."""
        #: None until a new connection has been asked, and '' if that gave no schema.
        self._default: str | None = None

    def query(self, execute: Execute, statement: str, /, **values: Any) -> Any:
        """Return ``execute(statement, **values)`` with the table's name qualified. That may be an awaitable."""
        if not self._lookup:
            return execute(statement, **values)
        if inspect.isawaitable(found := execute(self._lookup)):
            return self._query_async(execute, found, statement, values)
        return self._bind(execute, found)(statement, **values)

    def bind(self, execute: Execute) -> Execute:
        """Return a version of ``execute`` that keeps to the present table, even if ``search_path`` changes."""
        return self._bind(execute, execute(self._lookup)) if self._lookup else execute

    async def bind_async(self, execute: Execute) -> Execute:
        """Like `bind`, for an async connection."""
        return await self._bind_async(execute, await execute(self._lookup)) if self._lookup else execute

    async def _query_async(
        self, execute: Execute, found: Awaitable[SqlResult], statement: str, values: dict[str, Any]
    ) -> Any:
        bound = await self._bind_async(execute, await found)
        return await bound(statement, **values)

    def _bind(self, execute: Execute, found: SqlResult) -> Execute:
        if self._needs_default(found):
            # This thread may already have an event loop.
            with ThreadPoolExecutor(1) as thread:
                thread.submit(Context().run, asyncio.run, self._find_default(found)).result()
        return partial(self._execute_in, self._choose_schema(found), execute)

    async def _bind_async(self, execute: Execute, found: SqlResult) -> Execute:
        if self._needs_default(found):
            # The application's connection hooks may take the tenant from a context variable.
            await asyncio.create_task(self._find_default(found), context=Context())
        return partial(self._execute_in, self._choose_schema(found), execute)

    def _needs_default(self, found: SqlResult) -> bool:
        visible, has_hidden = found.rows[0]
        return bool(has_hidden) and (self._warns and self._default is None if visible else not self._default)

    async def _find_default(self, found: SqlResult) -> None:
        try:
            async with aclosing(RelayConnection(self._driver)) as connection, connection.begin() as tx:
                self._default = (await tx.query(self._lookup)).rows[0][0] or ""
        except Exception:
            if not found.rows[0][0]:
                raise
            # Only the warning needs the answer, so the application's transaction continues.
            self._default = self._default or ""

    def _choose_schema(self, found: SqlResult) -> str | None:
        visible, has_hidden = found.rows[0]
        if self._warns and visible and has_hidden and visible != self._default:
            self._warns = False
            _log.warning(
                "search_path leads to the %s in schema %r, which this Database's relay may not read; run a relay for "
                "each schema that has this table, or move the rows of the tenants' copies and drop those copies",
                self._name,
                visible,
            )
        return visible or self._default

    def _execute_in(self, schema: str | None, execute: Execute, statement: str, /, **values: Any) -> Any:
        name = f"{_quoted(schema)}.{self._name}" if schema else self._name
        return execute(statement.replace(self._name, name), **values)


def _quoted(name: str) -> str:
    """Quote an identifier without the characters that the drivers take for parameters."""
    escaped = re.sub(r'["\\:%]', lambda match: f"\\{ord(match[0]):04x}", name)
    return f'"{name}"' if escaped == name else f'U&"{escaped}"'
