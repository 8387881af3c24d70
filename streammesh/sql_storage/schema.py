"""The storage's tables, which are private, and its views, which applications query.

In PostgreSQL, the tables have a separate schema, in which Alembic's autogenerate does not look. If a migration drops
them all the same, it fails, because the views depend on them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from streammesh.sql_drivers.dedicated_connection import Statement

Row = dict[str, Any]
#: The rows of one object, by table.
Rows = dict[str, list[Row]]

#: The version of the tables. A change needs a higher number and a migration.
FORMAT = 1
#: The first half of the advisory lock keys. The outbox uses the number before it.
LOCK_CLASS = 0x6D657369
#: The size of a chunk is part of the format, because a reader computes a chunk's number from an offset.
CHUNK_BYTES = 256 * 1024

_RUN = (
    "run_id name, life text, generation integer, retries integer, workflow text, version bigint, state text, "
    "parent_id text, started_at time, finished_at time, headers json, input json, result json, error text"
)
_ANSWER = (
    "step text, kind text, question text, asked_to text, outcome text, answer json, answered_by text, via text, "
    "note text, asked_at time, answered_at time"
)
_TOKENS = "step text, model text, requests bigint, input_tokens bigint, output_tokens bigint, used_at time"
#: An object is complete once it has a key. Only an archived run has the columns from ``first_line`` on.
#: A header's row has the digest of its name and value, and the run's start. Unlike GIN, its index is in time order.
_COLUMNS = {
    "objects": f"id text, mesh text, key name, size count, written_at float, first_line text, {_RUN}",
    "chunks": "object owner, number integer, data bytes",
    "header_rows": "object owner, number integer, pair name, run_start time",
    "answer_rows": f"object owner, number integer, {_ANSWER}",
    "token_rows": f"object owner, number integer, {_TOKENS}",
}
_INDEXES = {
    "objects": ("run_id", "started_at, run_id", "workflow, started_at", "state, started_at", "finished_at"),
    "header_rows": ("pair, run_start",),
    "answer_rows": ("answered_at",),
    "token_rows": ("used_at",),
}
_POSTGRES_TYPES = {"name": 'text COLLATE "C"', "time": "timestamptz", "json": "jsonb", "bytes": "bytea"}
_SQLITE_TYPES = {"name": "text", "time": "text", "json": "text", "bytes": "blob"}
_TYPES = {"count": "bigint NOT NULL", "owner": "text REFERENCES streammesh_objects ON DELETE CASCADE"}
_TABLE = re.compile(rf"\bstreammesh_(?:format|{'|'.join(_COLUMNS)})\b")
_VIEW = re.compile(r"\bstreammesh_(?:runs|answers|tokens)\b")
#: The columns that the endings of one run share. It has several after a restore of Redis.
_SAME_RUN = ("mesh", "run_id", "life", "generation")
#: Drivers accept at most 32,767 parameters.
_ROWS_PER_INSERT = 500


def _kinds(columns: str) -> dict[str, str]:
    return dict(column.split() for column in columns.split(","))


def is_latest(same: Sequence[str]) -> str:
    """Return the condition that no later ending has the ``same`` columns as ``o``. It agrees with `age_order`."""
    age = "({0}.started_at, {0}.finished_at, {0}.generation, {0}.key)".format
    equal = " AND ".join(f"n.{name} = o.{name}" for name in same)
    return f"NOT EXISTS (SELECT 1 FROM streammesh_objects n WHERE {equal} AND {age('n')} > {age('o')})"


class StorageSchema:
    """The SQL that depends on the dialect. ``chosen`` is an existing schema for both the tables and the views."""

    def __init__(self, postgres: bool, chosen: str | None) -> None:
        self.postgres = postgres
        self._chosen = chosen
        #: The database's clock, in seconds since the epoch.
        self.now = "extract(epoch FROM statement_timestamp())" if postgres else "(julianday('now') - 2440587.5) * 86400"

    def qualified(self, statement: str) -> str:
        # A schema named `streammesh` would become the default schema of a role with that name.
        for names, schema in ((_TABLE, self._chosen or "streammesh_storage"), (_VIEW, self._chosen)):
            statement = names.sub(rf'"{schema}".\g<0>', statement) if self.postgres and schema else statement
        return statement

    def parameter(self, name: str, kind: str) -> str:
        """Times and JSON are passed as text, which every driver accepts."""
        cast = self.postgres and kind in ("time", "json")
        return f"CAST(CAST(:{name} AS text) AS {_POSTGRES_TYPES[kind]})" if cast else f":{name}"

    def inserts(self, objects: Sequence[Rows]) -> Iterator[Statement]:
        """Yield the statements that add the rows of ``objects``. Each replaces the row of its unfinished upload."""
        for table, columns in _COLUMNS.items():
            kinds, rows = _kinds(columns), [row for rows in objects for row in rows.get(table, ())]
            changes = ", ".join(f"{name} = excluded.{name}" for name in kinds if name != "id")
            conflict = f" ON CONFLICT (id) DO UPDATE SET {changes}" if table == "objects" else ""
            for start in range(0, len(rows), _ROWS_PER_INSERT):
                values, tuples = dict[str, Any](), []
                for n, row in enumerate(rows[start : start + _ROWS_PER_INSERT]):
                    cells = {name: self.now if name == "written_at" else "NULL" for name in kinds}
                    for name, value in row.items():
                        if value is not None:
                            cells[name], values[f"{name}{n}"] = self.parameter(f"{name}{n}", kinds[name]), value
                    tuples.append(f"({', '.join(cells.values())})")
                yield f"INSERT INTO streammesh_{table} VALUES {', '.join(tuples)}{conflict}", values

    def create(self) -> list[str]:
        """Return the statements that create everything. They belong in one transaction."""
        types = _TYPES | (_POSTGRES_TYPES if self.postgres else _SQLITE_TYPES)
        statements = ['CREATE SCHEMA IF NOT EXISTS "streammesh_storage"'] if self.postgres and not self._chosen else []
        statements.append(f"CREATE TABLE streammesh_format AS SELECT {FORMAT} AS version")
        for table, columns in _COLUMNS.items():
            listed = ", ".join(f"{name} {types.get(kind, kind)}" for name, kind in _kinds(columns).items())
            key = "(id), UNIQUE (mesh, key)" if table == "objects" else "(object, number)"
            statements.append(f"CREATE TABLE streammesh_{table} ({listed}, PRIMARY KEY {key})")
            statements += [
                f"CREATE INDEX streammesh_{table}_{index.partition(',')[0]} ON streammesh_{table} ({index})"
                for index in _INDEXES.get(table, ())
            ]
        statements += [
            "CREATE INDEX streammesh_objects_other ON streammesh_objects (mesh, key) WHERE run_id IS NULL",
            (
                f"CREATE VIEW streammesh_runs AS SELECT mesh, {', '.join(_kinds(_RUN))} FROM streammesh_objects o "
                f"WHERE run_id IS NOT NULL AND {is_latest(_SAME_RUN)}"
            ),
            *(
                f"CREATE VIEW streammesh_{view} AS SELECT {', '.join(_SAME_RUN)}, workflow, headers, "
                f"{', '.join(_kinds(columns))} FROM streammesh_{table} JOIN streammesh_objects o ON id = object "
                f"WHERE {is_latest(_SAME_RUN)}"
                for view, table, columns in (("answers", "answer_rows", _ANSWER), ("tokens", "token_rows", _TOKENS))
            ),
        ]
        # Deleting a run deletes all its endings. Otherwise an earlier one would take its place in the views.
        delete = f"DELETE FROM streammesh_objects WHERE {' AND '.join(f'{name} = OLD.{name}' for name in _SAME_RUN)}"
        if self.postgres:
            return [
                *statements,
                "CREATE INDEX streammesh_objects_headers ON streammesh_objects USING gin (headers jsonb_path_ops)",
                f"CREATE RULE all_endings AS ON DELETE TO streammesh_runs DO INSTEAD {delete}",
            ]
        # SQLite enforces foreign keys only on request.
        parts = " ".join(f"DELETE FROM streammesh_{table} WHERE object = OLD.id;" for table in [*_COLUMNS][1:])
        return [
            *statements,
            f"CREATE TRIGGER streammesh_parts AFTER DELETE ON streammesh_objects BEGIN {parts} END",
            f"CREATE TRIGGER streammesh_all_endings INSTEAD OF DELETE ON streammesh_runs BEGIN {delete}; END",
        ]
