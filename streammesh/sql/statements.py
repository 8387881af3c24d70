"""The SQL statements for PostgreSQL and SQLite. Parameters have the form ``:name``.

``created_at`` is Unix time in seconds on the database's clock, so that ages do not depend on the clocks of clients.
"""

from __future__ import annotations

from collections.abc import Iterable

from streammesh.errors import ConfigError

BATCH_ROWS = 200
#: A batch ends with the row that exceeds this size.
BATCH_BYTES = 2 * 1024 * 1024
CLEANUP_ROWS = 1000
#: The first half of the advisory lock keys, which is "mesh" in ASCII.
_LOCK_CLASS = 0x6D657368


class Statements:
    """The statements for one dialect. Raises ConfigError if the dialect is not supported."""

    find_message = (
        "SELECT message, error FROM streammesh_outbox WHERE substr(message, 1, :length) IN (:task, :run) "
        "ORDER BY seq LIMIT 1"
    )
    set_error = "UPDATE streammesh_outbox SET error = :error WHERE seq = :seq"
    last_error = "SELECT seq, error FROM streammesh_outbox WHERE error IS NOT NULL ORDER BY seq DESC LIMIT 1"
    read_result = "SELECT result FROM streammesh_done WHERE id = :id"
    save_result = "UPDATE streammesh_done SET result = :result WHERE id = :id"

    #: At a stricter level, the relay could cause serialization failures in the application.
    read_committed = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
    #: The lock and the settings end with the transaction, as PgBouncer requires. The statistics of a queue table are
    #: always out of date, so without the planner settings each batch could scan and sort the whole backlog.
    lock_postgres = (
        f"SELECT pg_try_advisory_xact_lock({_LOCK_CLASS}, CAST(CAST('streammesh_outbox' AS regclass) AS integer)), "
        "set_config('idle_in_transaction_session_timeout', :timeout_ms, true), "
        "set_config('enable_seqscan', 'off', true), set_config('enable_sort', 'off', true)"
    )

    def __init__(self, dialect: str) -> None:
        if dialect not in ("postgresql", "sqlite"):
            raise ConfigError(f"streammesh.sql does not support {dialect}; use PostgreSQL, or SQLite for development")
        self.postgres = dialect == "postgresql"
        if self.postgres:
            now = "CAST(floor(extract(epoch FROM statement_timestamp())) AS BIGINT)"
            serial, length, unlocked = "BIGSERIAL PRIMARY KEY", "octet_length", " FOR UPDATE SKIP LOCKED"
        else:
            now = "CAST((julianday('now') - 2440587.5) * 86400 AS INTEGER)"
            serial, length, unlocked = "INTEGER PRIMARY KEY AUTOINCREMENT", "length", ""
        self.create_tables = [
            # IF NOT EXISTS alone fails when two processes create a table concurrently.
            *([f"SELECT pg_advisory_xact_lock({_LOCK_CLASS}, 0)"] if self.postgres else []),
            (
                "CREATE TABLE IF NOT EXISTS streammesh_outbox "
                f"(seq {serial}, message TEXT NOT NULL, error TEXT, created_at BIGINT NOT NULL)"
            ),
            "CREATE TABLE IF NOT EXISTS streammesh_done (id TEXT PRIMARY KEY, result TEXT, created_at BIGINT NOT NULL)",
            "CREATE INDEX IF NOT EXISTS streammesh_done_age ON streammesh_done (created_at)",
        ]
        #: CREATE INDEX IF NOT EXISTS waits for all writers and blocks new ones, even if the index exists.
        self.tables_exist = (
            "SELECT to_regclass('streammesh_outbox') IS NOT NULL AND to_regclass('streammesh_done_age') IS NOT NULL"
            if self.postgres
            else "SELECT 0"
        )
        self.insert_message = f"INSERT INTO streammesh_outbox (message, created_at) VALUES (:message, {now})"
        self.read_batch = (
            "SELECT seq, message FROM ("
            f"SELECT seq, message, sum({length}(message)) OVER (ORDER BY seq) - {length}(message) AS earlier FROM ("
            f"SELECT seq, message FROM streammesh_outbox WHERE error IS NULL ORDER BY seq LIMIT {BATCH_ROWS}"
            f") AS head) AS sized WHERE earlier < {BATCH_BYTES} ORDER BY seq"
        )
        self.count_rows = (
            f"SELECT count(*) - count(error), {now} - min(CASE WHEN error IS NULL THEN created_at END), count(error) "
            "FROM streammesh_outbox"
        )
        self.insert_marker = f"INSERT INTO streammesh_done (id, created_at) VALUES (:id, {now}) ON CONFLICT DO NOTHING"
        self.delete_old_markers = (
            "DELETE FROM streammesh_done WHERE id IN (SELECT id FROM streammesh_done "
            f"WHERE created_at < {now} - :retention ORDER BY created_at LIMIT {CLEANUP_ROWS}{unlocked})"
        )

    @staticmethod
    def delete_messages(seqs: Iterable[int]) -> str:
        """Return the statement that deletes these rows. The drivers have no common way to pass a list."""
        return f"DELETE FROM streammesh_outbox WHERE seq IN ({', '.join(f'{seq:d}' for seq in seqs)})"
