"""The SQL statements for PostgreSQL and SQLite. Parameters have the form ``:name``.

``created_at`` is Unix time in seconds on the database's clock, so that ages do not depend on the clocks of clients.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from streammesh.errors import ConfigError
from streammesh.sql.sent_statements import SentStatements
from streammesh.wire.sent_rows import SENT_TABLE

BATCH_ROWS = 500
#: A batch ends with the row that exceeds this size.
BATCH_BYTES = 2 * 1024 * 1024
CLEANUP_ROWS = 1000
#: The first half of the advisory lock keys, which is "mesh" in ASCII.
_LOCK_CLASS = 0x6D657368
_TABLE = re.compile(r"\bstreammesh_(?:outbox|sent|done)\b")


def qualified(statement: str, schema: str | None) -> str:
    """Put ``schema`` before the names of the tables. The statement must not have these names in string literals."""
    if not schema:
        return statement
    # The drivers would take some characters for parameters.
    escaped = re.sub(r'["\\:%]', lambda match: f"\\{ord(match[0]):04x}", schema)
    quoted = f'"{schema}"' if escaped == schema else f'U&"{escaped}"'
    return _TABLE.sub(lambda match: f"{quoted}.{match[0]}", statement)


class Statements:
    """The statements for one dialect. Raises ConfigError if the dialect is not supported."""

    find_message = (
        "SELECT message, error FROM streammesh_outbox WHERE substr(message, 1, :length) IN (:task, :run) "
        "ORDER BY seq LIMIT 1"
    )
    set_error = "UPDATE streammesh_outbox SET error = :error WHERE seq = :seq"
    #: Whether a row has an error that does not end by itself. ``:held`` is the start of the other errors.
    _undeliverable = "substr(error, 1, length(:held)) <> :held"
    last_error = f"SELECT seq, error FROM streammesh_outbox WHERE {_undeliverable} ORDER BY seq DESC LIMIT 1"
    #: Why signals wait. It reads no further than the batch that ends at ``:last``, so a backlog costs nothing.
    errors_before = (
        "SELECT DISTINCT error FROM streammesh_outbox WHERE seq <= :last "
        "AND (substr(error, 1, length(:held)) = :held OR substr(error, 1, length(:missing)) = :missing)"
    )
    read_page = (
        f"SELECT seq, message, created_at FROM streammesh_outbox WHERE seq > :after ORDER BY seq LIMIT {BATCH_ROWS}"
    )
    read_result = "SELECT result FROM streammesh_done WHERE id = :id"
    save_result = "UPDATE streammesh_done SET result = :result WHERE id = :id"

    #: At a stricter level, the relay could cause serialization failures in the application.
    read_committed = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
    use_schema = "SELECT set_config('search_path', quote_ident(:schema), true)"
    #: The lock and the settings end with the transaction, as PgBouncer requires. The statistics of a queue table are
    #: always out of date, so without the planner settings each batch could scan and sort the whole backlog. Those
    #: settings inflate the estimated costs, which would start the JIT compiler.
    lock_postgres = (
        f"SELECT pg_try_advisory_xact_lock({_LOCK_CLASS}, CAST(CAST('streammesh_outbox' AS regclass) AS integer)), "
        "set_config('idle_in_transaction_session_timeout', :timeout_ms, true), "
        "set_config('enable_seqscan', 'off', true), set_config('enable_sort', 'off', true), "
        "set_config('jit', 'off', true), current_setting('transaction_read_only') = 'on'"
    )
    #: Only the role that has logged in may see and end its other connections.
    use_login_role = "SET LOCAL ROLE NONE"
    #: The other transactions whose last statement has ``:tag``. Behind PgBouncer, a connection has no fixed process.
    _tagged = "FROM pg_stat_activity WHERE strpos(query, :tag) = 1 AND state <> 'idle' AND pid <> pg_backend_pid()"
    find_working = f"SELECT 1 {_tagged} AND state = 'active' AND wait_event_type IS DISTINCT FROM 'Client'"
    end_abandoned = f"SELECT pg_terminate_backend(pid) {_tagged}"
    #: The schema in which the connection's ``search_path`` finds a table, and whether another schema has one.
    find_schema = (
        "SELECT (SELECT nspname FROM pg_namespace "
        "WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{0}'))), "
        "EXISTS (SELECT 1 FROM pg_class WHERE relname = '{0}' AND oid IS DISTINCT FROM to_regclass('{0}'))"
    )
    find_other_outboxes = (
        "SELECT nspname FROM pg_class AS tables JOIN pg_namespace AS schemas ON schemas.oid = relnamespace "
        "WHERE relname = 'streammesh_outbox' AND relkind = 'r' AND tables.oid <> to_regclass('streammesh_outbox') "
        "AND has_schema_privilege(schemas.oid, 'USAGE') AND has_table_privilege(tables.oid, 'SELECT')"
    )
    limit_lock_wait = "SET LOCAL lock_timeout = '1s'"

    def __init__(self, dialect: str, schema: str | None = None) -> None:
        if dialect not in ("postgresql", "sqlite"):
            raise ConfigError(f"streammesh.sql does not support {dialect}; use PostgreSQL, or SQLite for development")
        self.postgres = dialect == "postgresql"
        #: The schema that the application has chosen for the tables. Otherwise ``search_path`` decides.
        self.schema = schema if self.postgres else None
        if self.postgres:
            now = "CAST(floor(extract(epoch FROM statement_timestamp())) AS BIGINT)"
            serial, length, unlocked = "BIGSERIAL PRIMARY KEY", "octet_length", " FOR UPDATE SKIP LOCKED"
        else:
            now = "CAST((julianday('now') - 2440587.5) * 86400 AS INTEGER)"
            serial, length, unlocked = "INTEGER PRIMARY KEY AUTOINCREMENT", "length", ""
        self._now, self._length = now, length
        self.sent = SentStatements(self.postgres, CLEANUP_ROWS)
        # IF NOT EXISTS alone fails when two processes create a table concurrently.
        self._lock_schema = [f"SELECT pg_advisory_xact_lock({_LOCK_CLASS}, 0)"] if self.postgres else []
        self._required_tables = [
            (
                "CREATE TABLE IF NOT EXISTS streammesh_outbox "
                f"(seq {serial}, message TEXT NOT NULL, error TEXT, created_at BIGINT NOT NULL)"
            ),
            "CREATE TABLE IF NOT EXISTS streammesh_done (id TEXT PRIMARY KEY, result TEXT, created_at BIGINT NOT NULL)",
            "CREATE INDEX IF NOT EXISTS streammesh_done_age ON streammesh_done (created_at)",
        ]
        #: CREATE INDEX IF NOT EXISTS waits for all writers and blocks new ones, even if the index exists. The second
        #: column is for `streammesh_sent`, which is optional, so a role that may not create it goes without.
        self.tables_exist = (
            "SELECT to_regclass(prefix || 'streammesh_outbox') IS NOT NULL "
            "AND to_regclass(prefix || 'streammesh_done_age') IS NOT NULL, "
            "to_regclass(prefix || 'streammesh_sent') IS NOT NULL OR current_setting('transaction_read_only') = 'on' "
            "OR NOT has_schema_privilege(coalesce(chosen, current_schema()), 'CREATE') "
            "FROM CAST(:schema AS TEXT) AS chosen, coalesce(quote_ident(chosen) || '.', '') AS prefix"
            if self.postgres
            else "SELECT 0, 0"
        )
        self.read_time = f"SELECT {now}"
        #: A wait for a missing run ends after some time, which counts from here.
        self.begin_wait = f"UPDATE streammesh_outbox SET error = :error, created_at = {now} WHERE seq = :seq"
        self.end_wait = "UPDATE streammesh_outbox SET error = NULL WHERE error IN ({})"
        self.give_up_wait = (
            "UPDATE streammesh_outbox SET error = :final || substr(error, length(:missing) + 1) WHERE seq <= :last "
            f"AND substr(error, 1, length(:missing)) = :missing AND created_at < {now} - :wait"
        )
        self.insert_message = f"INSERT INTO streammesh_outbox (message, created_at) VALUES (:message, {now})"
        waiting = "seq, message, created_at", "streammesh_outbox"
        self.read_batch = self.batch(*waiting, "error IS NULL")
        self.read_signals = self.batch(*waiting, f"error IS NULL AND seq > :after AND {self.sent.is_signal}")
        self.oldest_signal = (
            f"SELECT min(created_at) FROM streammesh_outbox WHERE error IS NULL AND {self.sent.is_signal}"
        )
        self.count_rows = (
            f"SELECT count(*) - count(error), {now} - min(CASE WHEN error IS NULL THEN created_at END), "
            f"count(error), count(CASE WHEN {self._undeliverable} THEN 1 END) FROM streammesh_outbox"
        )
        self.insert_marker = f"INSERT INTO streammesh_done (id, created_at) VALUES (:id, {now}) ON CONFLICT DO NOTHING"
        self.delete_old_markers = (
            "DELETE FROM streammesh_done WHERE id IN (SELECT id FROM streammesh_done "
            f"WHERE created_at < {now} - :retention ORDER BY created_at LIMIT {CLEANUP_ROWS}{unlocked})"
        )

    def batch(self, columns: str, table: str, where: str) -> str:
        """Return the statement that reads one batch, in the order of the first of the ``columns``."""
        order, size = f"ORDER BY {columns.partition(',')[0]}", f"{self._length}(message)"
        return (
            f"SELECT {columns} FROM (SELECT {columns}, sum({size}) OVER ({order}) - {size} AS earlier FROM ("
            f"SELECT {columns} FROM {table} WHERE {where} {order} LIMIT {BATCH_ROWS}"
            f") AS head) AS sized WHERE earlier < {BATCH_BYTES} {order}"
        )

    def create_tables(self, has_required: bool, skips_sent: bool) -> list[str]:
        """Return the statements that create what is missing, given the row of `tables_exist`."""
        missing = [*([] if has_required else self._required_tables), *([] if skips_sent else SENT_TABLE)]
        return missing and [*self._lock_schema, *(qualified(statement, self.schema) for statement in missing)]

    def find_old_rows(self, schemas: Sequence[str]) -> str:
        """Return the statement that selects the index of each schema whose next outbox row is older than ``:age``."""
        head = "SELECT created_at FROM streammesh_outbox WHERE error IS NULL ORDER BY seq LIMIT 1"
        return " UNION ALL ".join(
            f"SELECT {index} WHERE ({qualified(head, schema)}) < {self._now} - :age"
            for index, schema in enumerate(schemas)
        )

    @staticmethod
    def delete_messages(seqs: Iterable[int]) -> str:
        """Return the statement that deletes these rows. The drivers have no common way to pass a list."""
        return f"DELETE FROM streammesh_outbox WHERE seq IN ({', '.join(f'{seq:d}' for seq in seqs)})"
