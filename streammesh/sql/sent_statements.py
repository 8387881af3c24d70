"""The SQL statements for the table ``streammesh_sent``. See `sent_rows` for its meaning.

Numbers and hex digests are written into the statements, because the drivers have no common way to pass a list.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

#: The values of the column ``lost``: an operator must decide, and the same for a run that was since started anew.
LOST, REPLACED = "lost", "replaced"
_PRIVILEGES = ("select", "insert", "update", "delete")


class Sent(NamedTuple):
    """A row that Redis has accepted: its position in its shard, and the digests by which it is found later."""

    shard: int
    position: int
    target: str
    headers: Sequence[str]


class SentStatements:
    """The statements for one dialect. ``:s0``, ``:s1`` and so on are the values of the column ``shard``."""

    #: The rows that the shard ``:shard`` has lost if it is at ``:position``.
    AFTER = "shard = :shard AND sent_at > :position AND lost IS NULL"
    count_after = f"SELECT count(message) FROM streammesh_sent WHERE {AFTER}"
    mark_lost = f"UPDATE streammesh_sent SET lost = '{LOST}' WHERE {AFTER} AND message IS NOT NULL"
    delete_after = f"DELETE FROM streammesh_sent WHERE {AFTER}"

    def __init__(self, postgres: bool, now: str, cleanup_rows: int) -> None:
        self._now, self._find = now, "strpos" if postgres else "instr"
        if postgres:
            now_us = "CAST(floor(extract(epoch FROM statement_timestamp()) * 1000000) AS BIGINT)"
            allowed = (f"has_table_privilege(to_regclass('streammesh_sent'), '{name}')" for name in _PRIVILEGES)
            #: NULL if the table is missing, and false if this role may not use it.
            self.is_usable = f"SELECT {' AND '.join(allowed)}"
        else:
            now_us = "CAST((julianday('now') - 2440587.5) * 86400000000 AS INTEGER)"
            self.is_usable = "SELECT max(1) FROM sqlite_master WHERE name = 'streammesh_sent'"
        self.read_newest = f"SELECT {now_us}, (SELECT shard FROM streammesh_sent ORDER BY sent_at DESC LIMIT 1)"
        #: The newest row stays, because it has the database's ID.
        self.delete_old = (
            "DELETE FROM streammesh_sent WHERE (shard, sent_at) IN (SELECT shard, sent_at FROM streammesh_sent "
            f"WHERE sent_at < {now_us} - CAST(:keep AS BIGINT) * 1000000 AND lost IS NULL "
            "AND sent_at < (SELECT max(sent_at) FROM streammesh_sent) "
            f"ORDER BY sent_at LIMIT {cleanup_rows}{' FOR UPDATE SKIP LOCKED' if postgres else ''})"
        )

    @staticmethod
    def read_positions(shards: int) -> str:
        """Return one row with the position that each shard must have reached."""
        # For max(), PostgreSQL reads all rows of the shard unless its statistics are recent.
        last = "(SELECT sent_at FROM streammesh_sent WHERE shard = :s{} AND lost IS NULL ORDER BY sent_at DESC LIMIT 1)"
        return f"SELECT {', '.join(map(last.format, range(shards)))}"

    @staticmethod
    def insert_heartbeats(positions: Mapping[int, int]) -> str:
        """Insert a row without a message for each shard."""
        rows = ", ".join(f"(:s{shard:d}, {position:d})" for shard, position in positions.items())
        return f"INSERT INTO streammesh_sent (shard, sent_at) VALUES {rows} ON CONFLICT DO NOTHING"

    @staticmethod
    def keep(rows: Mapping[int, Sent]) -> str:
        """Copy rows of one shard from the outbox, by ``seq``."""
        values = ", ".join(
            f"({seq:d}, {sent.position:d}, {_literal(sent.target)}, {_literal(' '.join(sent.headers))})"
            for seq, sent in rows.items()
        )
        return (
            "INSERT INTO streammesh_sent (shard, sent_at, seq, message, created_at, target, headers) "
            f"SELECT :shard, column2, seq, message, created_at, column3, column4 FROM (VALUES {values}) AS sent "
            f"JOIN streammesh_outbox ON seq = column1 WHERE seq BETWEEN {min(rows):d} AND {max(rows):d}"
        )

    def resend(self, where: str) -> str:
        """Copy rows back to the outbox. Pass `RESEND_VALUES`.

        They get their old numbers, so they precede newer rows, but dealt out in the order in which they were sent. Each
        message gets a last field ``first_sent``, unless it has one.
        """
        rows = f"FROM streammesh_sent WHERE {where} AND message IS NOT NULL"
        message = "rtrim(message, :blank)"
        marked = (
            "CASE WHEN substr(message, length(message) - length(:mark) - 10, length(:mark)) = :mark THEN message "
            f"ELSE substr({message}, 1, length({message}) - 1) || :mark || CAST(sent_at / 1000000 AS TEXT) || '}}' END"
        )
        return (
            "INSERT INTO streammesh_outbox (seq, message, error, created_at) "
            f"SELECT seq, {marked}, CASE WHEN lost = '{REPLACED}' THEN :replaced END, {self._now} "
            f"FROM (SELECT seq, row_number() OVER (ORDER BY seq) AS turn {rows}) AS numbers "
            f"JOIN (SELECT message, lost, sent_at, row_number() OVER (ORDER BY sent_at) AS turn {rows}) AS messages "
            "USING (turn)"
        )

    @staticmethod
    def lost_in(shards: int) -> str:
        """Return the condition for the rows of one mesh that wait for an operator."""
        return f"lost IS NOT NULL AND shard IN ({', '.join(f':s{shard}' for shard in range(shards))})"

    @staticmethod
    def with_target(targets: Iterable[str]) -> str:
        """Return the condition for the rows that have one of these targets."""
        return f"target IN ({', '.join(map(_literal, targets)) or 'NULL'})"

    def with_headers(self, digests: Iterable[str]) -> str:
        """Return the condition for the rows that have all these headers."""
        return " AND ".join(f"{self._find}(headers, {_literal(digest)}) > 0" for digest in digests) or "1 = 0"

    @property
    def is_signal(self) -> str:
        """The condition for signals. Pass `SIGNAL_VALUES`."""
        return f"{self._find}(substr(message, 1, 300), :signal) > 0"


RESEND_VALUES = {
    "mark": ',"first_sent":',
    "blank": " \t\r\n",
    "replaced": "RunConflict: Redis lost this row, and its run has since been started anew; if the row still applies, "
    "clear this error",
}
SIGNAL_VALUES = {"signal": '"verb":"signal"'}


def _literal(digests: str) -> str:
    if not re.fullmatch("[0-9a-f ]*", digests):
        raise ValueError(f"expected a hex digest, got {digests!r:.40}")
    return f"'{digests}'"
