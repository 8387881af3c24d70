"""Objects as rows. An archived run and the rows of its views commit together, so the index needs no repair.

A long object is uploaded in chunks under a row without a key. Its last transaction gives that row the key.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from streammesh.errors import InvalidPayload, MeshError, StorageUnavailable
from streammesh.sql_drivers.database_errors import describe, sqlstate_of
from streammesh.sql_drivers.dedicated_connection import Statement
from streammesh.sql_drivers.driver import SqlResult
from streammesh.sql_storage.connections import StorageConnections
from streammesh.sql_storage.database_url import parse_database_url
from streammesh.sql_storage.run_rows import RunRows
from streammesh.sql_storage.run_search import search_statement
from streammesh.sql_storage.schema import CHUNK_BYTES, FORMAT, LOCK_CLASS, Rows, StorageSchema
from streammesh.store.batcher import Batch
from streammesh.store.storage.external_storage import (
    IDLE_AFTER_S,
    REPLICA_LAG_S,
    STALE_AFTER_S,
    Content,
    ExternalStorage,
    RunQuery,
    StoredObject,
)
from streammesh.text.commands import command_line

#: The rows of one read. The first page of a search is shorter, because most callers need no more.
_PAGE, _FIRST_PAGE = 500, 64
_OBJECT = "mesh = :mesh AND key = :key"
#: Any role may read these columns. Backups and logical replication are not replicas that can take over.
_HAS_ASYNC_REPLICA = (
    "SELECT current_setting('synchronous_standby_names') = '' AND ("
    "EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary) OR "
    "EXISTS (SELECT FROM pg_stat_replication WHERE application_name NOT IN ('pg_basebackup', 'pg_receivewal') "
    "AND pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE active)))"
)


class _Violation(MeshError):
    """A statement broke a constraint. Unlike an outage, this makes a batch repeat its items separately."""


class _NoTables(StorageUnavailable):
    """A table of the storage does not exist."""


class _LoopState(NamedTuple):
    """Concurrent calls share a transaction, because its round trips cost more than its rows."""

    user: object
    connections: StorageConnections
    lookups: Batch[str, bool]
    creations: Batch[Rows, None]


class SqlStorage(ExternalStorage):
    """A database without the tables is empty. It therefore lacks the marker, like a volume that is not mounted."""

    indexed = True

    def __init__(self, url: str, namespace: str) -> None:
        self._driver, where, schema = parse_database_url(url)
        super().__init__(url, where, namespace)
        self.schema = StorageSchema(self._driver.dialect == "postgresql", schema)
        self._state: _LoopState | None = None
        self._has_tables, self._next_cleanup = False, 0.0

    async def create_tables(self) -> bool:
        """Create the tables and views, and return False if they exist. Several processes may call this concurrently."""
        if await self._tables_exist():
            return False
        try:
            await self._run(*self._lock(""), *((text, {}) for text in self.schema.create()))
        except (StorageUnavailable, _Violation) as error:
            if await self._tables_exist():
                return False
            fix = f"If this role may not create tables, let the owner run `{command_line('storage create-tables')}`"
            raise StorageUnavailable(f"{error}. {fix}") from None
        return True

    async def _tables_exist(self) -> bool:
        with suppress(_NoTables):
            if not self._has_tables and (rows := (await self._run(("SELECT version FROM streammesh_format", {}))).rows):
                if rows[0][0] != FORMAT:
                    raise self.unavailable(f"its tables have format {rows[0][0]}, not {FORMAT}; upgrade streammesh")
                self._has_tables = True
        return self._has_tables

    # -- write

    async def put(self, key: str, data: Content, *, replace: bool = True) -> None:
        self._path(key)
        if not (self.marked or self._has_tables):
            await self.create_tables()
        if time.monotonic() >= self._next_cleanup:
            self._next_cleanup = time.monotonic() + STALE_AFTER_S
            await self._remove_unfinished(STALE_AFTER_S)
        id, buffer, sent = secrets.token_hex(12), bytearray(), 0
        index = RunRows(key) if key.startswith("runs/") and key.endswith(".jsonl") else None

        def next_chunk(**columns: Any) -> Rows:
            chunk = bytes(buffer[:CHUNK_BYTES])
            del buffer[:CHUNK_BYTES]
            row = {"id": id, "mesh": self.namespace, "size": sent * CHUNK_BYTES + len(chunk), **columns}
            return {"objects": [row], "chunks": [{"object": id, "number": sent, "data": chunk}]}

        try:
            async for piece in _pieces(data):
                buffer += piece
                if index:
                    index.feed(piece)
                while len(buffer) > CHUNK_BYTES:
                    await self._run(*self.schema.inserts([next_chunk()]))
                    sent += 1
            parts = index.finish() if index else {}
            rows = next_chunk(key=key, **(index.run if index else {}))
            for table, found in parts.items():
                rows[table] = [row | {"object": id, "number": n} for n, row in enumerate(found)]
            await self._publish(rows, sent + 1, replace)
        except Exception as error:
            if sent:
                with suppress(MeshError):
                    await self._run(("DELETE FROM streammesh_objects WHERE id = :id AND key IS NULL", {"id": id}))
            if isinstance(error, _Violation):
                raise self.unavailable(f"{key} exists already, or a part of it was lost during the upload") from None
            if isinstance(error, InvalidPayload):
                raise InvalidPayload(f"{key}: {error}") from None
            raise

    async def _publish(self, rows: Rows, chunks: int, replace: bool) -> None:
        if chunks == 1 and not replace:
            try:
                return await self._loop_state().creations.put(rows)
            finally:
                # A cancelled write must not arrive with a later batch.
                rows.clear()
        values = rows["objects"][0] | {"chunks": chunks}
        old = [*self._lock(values["key"]), (f"DELETE FROM streammesh_objects WHERE {_OBJECT}", values)]
        # If a failover or an erasure has removed an earlier chunk, the size becomes NULL, which fails the transaction.
        whole = "SELECT CAST(:size AS bigint) FROM streammesh_chunks WHERE object = :id GROUP BY object"
        check = f"UPDATE streammesh_objects SET size = ({whole} HAVING count(*) = :chunks) WHERE id = :id"
        await self._run(*(old if replace else []), *self.schema.inserts([rows]), (check, values))
        return None

    async def _create_all(self, objects: list[Rows]) -> list[None]:
        await self._run(*self.schema.inserts(objects))
        return [None] * len(objects)

    def _lock(self, key: str) -> list[Statement]:
        return [(f"SELECT pg_advisory_xact_lock({LOCK_CLASS}, hashtext(:key))", {"key": key})] * self.schema.postgres

    async def delete(self, key: str) -> None:
        self._path(key)
        await self._rows(f"DELETE FROM streammesh_objects WHERE {_OBJECT}", {"key": key})

    async def remove_remains(self, folders: Iterable[str]) -> None:
        await self._remove_unfinished(IDLE_AFTER_S)

    async def _remove_unfinished(self, age: float) -> None:
        idle = f"written_at < {self.schema.now} - {age}"
        await self._rows(f"DELETE FROM streammesh_objects WHERE mesh = :mesh AND key IS NULL AND {idle}", {})

    # -- read

    async def read(self, key: str, start: int = 0) -> AsyncGenerator[bytes, None] | None:
        self._path(key)
        first, skipped = divmod(start, CHUNK_BYTES)
        chunk = (
            "SELECT id, size, data FROM streammesh_objects LEFT JOIN streammesh_chunks ON object = id AND number = :n"
        )

        async def blocks(id: str, size: int, data: bytes | None) -> AsyncGenerator[bytes, None]:
            for n in range(first, -(-size // CHUNK_BYTES)):
                if n > first:
                    data = next(
                        (row[2] for row in await self._rows(f"{chunk} WHERE id = :id", {"id": id, "n": n})), None
                    )
                if data is None:
                    raise self.unavailable(f"{key} was deleted or replaced while it was being read")
                yield bytes(data[skipped if n == first else 0 :])

        rows = await self._rows(f"{chunk} WHERE {_OBJECT}", {"key": key, "n": first})
        return blocks(*rows[0]) if rows else None

    async def exists(self, key: str) -> bool:
        self._path(key)
        return await self._loop_state().lookups.put(key)

    async def _look_up(self, keys: list[str]) -> list[bool]:
        values = {f"key{n}": key for n, key in enumerate({*keys})}
        query = f"SELECT key FROM streammesh_objects WHERE mesh = :mesh AND key IN (:{', :'.join(values)})"
        found = {key for (key,) in await self._rows(query, values)}
        return [key in found for key in keys]

    async def list(self, folder: str, starts: Collection[str] = ("",)) -> AsyncIterator[StoredObject]:
        self._path(folder)
        # Ranges that overlap would list an object twice.
        prefixes = [f"{folder}/{start}" for start in starts if not any(start[:n] in starts for n in range(len(start)))]
        for at in range(0, len(prefixes), 100):
            values = {f"from{n}": prefix for n, prefix in enumerate(prefixes[at : at + 100])}
            ranges = " OR ".join(f"key >= :{name} AND key < :{name}_end" for name in values)
            values |= {f"{name}_end": f"{prefix}\x7f" for name, prefix in values.items()} | {"after": ""}
            query = f"SELECT key, size, written_at FROM streammesh_objects WHERE mesh = :mesh AND ({ranges})"
            while True:
                for row in (rows := await self._rows(f"{query} AND key > :after ORDER BY key LIMIT {_PAGE}", values)):
                    yield StoredObject(*row)
                if len(rows) < _PAGE:
                    break
                values["after"] = rows[-1][0]

    async def find(self, query: RunQuery) -> AsyncIterator[tuple[str, str | None]]:
        damaged = "mesh = :mesh AND run_id IS NULL AND key > 'runs/' AND key < 'runs0'"
        for (key,) in await self._rows(f"SELECT key FROM streammesh_objects WHERE {damaged}", {}):
            yield key, None
        after, limit = (), _FIRST_PAGE
        while True:
            for line, *_, key in (rows := await self._rows(*search_statement(self.schema, query, after, limit))):
                yield key, line
            if len(rows) < limit:
                return
            after, limit = tuple(rows[-1][1:]), _PAGE

    async def lag(self) -> float:
        return REPLICA_LAG_S if self.schema.postgres and (await self._run((_HAS_ASYNC_REPLICA, {}))).rows[0][0] else 0.0

    # -- connections

    async def _rows(self, statement: str, values: Any) -> Sequence[Any]:
        return (await self._run((statement, values))).rows if await self._tables_exist() else []

    async def _run(self, *statements: Statement) -> SqlResult:
        """Run one transaction, and return its last result."""
        bound = [(self.schema.qualified(text), {"mesh": self.namespace, **values}) for text, values in statements]
        try:
            return (await self._loop_state().connections.run(bound or [("SELECT 1", {})]))[-1]
        except Exception as error:
            state, cause = sqlstate_of(error), describe(error)
            if state.startswith("23"):
                raise _Violation(cause) from None
            # The fault of one run must set that run aside, and not count as an outage.
            if state.startswith(("22", "54")):
                raise InvalidPayload(f"the database at {self.where} rejects this data: {cause}") from None
            self._has_tables = False
            failure = self.unavailable("it did not answer in time" if type(error) is TimeoutError else cause)
            raise (_NoTables(str(failure)) if state == "42P01" else failure) from None

    def _loop_state(self) -> _LoopState:
        user = os.getpid(), asyncio.get_running_loop()
        if self._state is None or self._state.user != user:
            creations = Batch(self._create_all, limit=64)
            self._state = _LoopState(user, StorageConnections(self._driver), Batch(self._look_up), creations)
        return self._state

    async def close(self) -> None:
        await self._loop_state().connections.close()


async def _pieces(data: Content) -> AsyncIterator[bytes]:
    if isinstance(data, AsyncIterable):
        async for piece in data:
            yield piece
    else:
        for piece in [data] if isinstance(data, bytes) else data:
            yield piece
