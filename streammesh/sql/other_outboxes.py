"""Finds rows that wait in the outboxes of other schemas. A tenant's ``search_path`` can send rows to such a copy."""

from __future__ import annotations

from streammesh.sql.relay_connection import RelayConnection
from streammesh.sql.statements import Statements

#: A relay for that schema would have sent a row of this age.
UNREAD_S = 60
#: A transaction locks each table that it reads, and PostgreSQL has a limit on locks.
TABLES_PER_TRANSACTION = 100
NAMED_SCHEMAS = 3


async def unread_schemas(connection: RelayConnection, sql: Statements) -> str:
    """Name the other schemas whose outbox has an old row. Return '' if there are none."""
    async with connection.begin() as tx:
        schemas = [schema for (schema,) in (await tx.query(sql.find_other_outboxes)).rows]
    unread: list[str] = []
    for start in range(0, len(schemas), TABLES_PER_TRANSACTION):
        some = schemas[start : start + TABLES_PER_TRANSACTION]
        async with connection.begin() as tx:
            # A tenant's migration may hold a lock, and the relay's own rows would wait meanwhile.
            await tx.query(sql.limit_lock_wait)
            unread += [some[index] for (index,) in (await tx.query(sql.find_old_rows(some), age=UNREAD_S)).rows]
    more = len(unread) - NAMED_SCHEMAS
    return ", ".join(map(repr, sorted(unread)[:NAMED_SCHEMAS])) + (f" and {more} more" if more > 0 else "")
