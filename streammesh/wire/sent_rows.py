"""The table and the digests of an SQL outbox's sent rows, which relays, `erase` and `doctor` share."""

from __future__ import annotations

from hashlib import sha256

#: The same SQL works on PostgreSQL and SQLite. `docs/reference/sql.md` describes the columns.
SENT_TABLE = (
    (
        "CREATE TABLE IF NOT EXISTS streammesh_sent (shard TEXT NOT NULL, sent_at BIGINT NOT NULL, seq BIGINT, "
        "message TEXT, created_at BIGINT, target TEXT, headers TEXT, lost TEXT, PRIMARY KEY (shard, sent_at))"
    ),
    "CREATE INDEX IF NOT EXISTS streammesh_sent_age ON streammesh_sent (sent_at)",
    "CREATE INDEX IF NOT EXISTS streammesh_sent_lost ON streammesh_sent (target) WHERE lost IS NOT NULL",
)


class Unlinked(Exception):
    """A shard wrote nothing, because its position is not the one that the relay's link expects."""


def target_digest(kind: str, id: str) -> str:
    """Identify a row's ``run``, ``task`` or ``mesh``, in a form that is safe in SQL and in an erasure's request."""
    return _digest(f"{kind} {id}")


def header_digest(name: str, value: str) -> str:
    """Identify a header of a row, like `target_digest`."""
    return _digest(f"{name}={value}")


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()[:24]
