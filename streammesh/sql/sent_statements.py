"""The SQL statements for the table ``streammesh_sent``. See `sent_rows` for its meaning.

Numbers and hex digests are written into the statements, because the drivers have no common way to pass a list.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

#: The values of the column ``lost``, which say why a row waits for an operator. LOST: Redis has lost it. REPLACED: a
#: new run has also taken its ID. FOREIGN: it went to another mesh, which still treats it as an ordinary kept row.
LOST, REPLACED, FOREIGN = "lost", "replaced", "foreign"
_PRIVILEGES = ("select", "insert", "update", "delete")


class Sent(NamedTuple):
    """A row that Redis has accepted: its position in its shard, and the digests by which it is found later."""

    shard: int
    position: int
    target: str
    headers: Sequence[str]


class MeshRows:
    """The conditions for the rows of the mesh with this ``digest``, which starts the column ``headers``.

    Rows of 0.5 have no such label. ``:s0``, ``:s1`` and so on are the values of the column ``shard``.
    """

    labelled = "coalesce(substr(headers, 1, 5), '') = 'mesh='"

    def __init__(self, digest: str, shards: int) -> None:
        self.label = f"'mesh=' || {_literal(digest + ' ')}"
        self.own = f"coalesce(substr(headers, 1, {len(digest) + 6}), '') = {self.label}"
        self.foreign = f"({self.labelled} AND NOT {self.own})"
        #: The rows that Redis should have. Until a relay has marked them, they include the messages of other meshes.
        self.kept = (
            f"CASE WHEN {self.own} THEN coalesce(lost, '{FOREIGN}') = '{FOREIGN}' "
            f"ELSE lost IS NULL AND (message IS NOT NULL OR NOT {self.labelled}) END"
        )
        #: The rows that the shard ``:shard`` lacks if it is at ``:position``, and the rows that wait for an operator.
        self.after = f"shard = :shard AND sent_at > :position AND {self.kept}"
        names = [f":s{shard}" for shard in range(shards)]
        self.lost = f"lost IS NOT NULL AND shard IN ({', '.join(names)}) AND NOT {self.kept}"
        #: The position that each shard must have reached. For max(), PostgreSQL may read all rows of the shard.
        self.read_positions = "SELECT " + ", ".join(
            f"(SELECT sent_at FROM streammesh_sent WHERE shard = {name} AND {self.kept} ORDER BY sent_at DESC LIMIT 1)"
            for name in names
        )


class SentStatements:
    """The statements for one dialect."""

    #: Keeps the table's newest position from decreasing when rows are deleted, which would look like a restore.
    pin_position = "INSERT INTO streammesh_sent (shard, sent_at) VALUES (:id, :position) ON CONFLICT DO NOTHING"

    def __init__(self, postgres: bool, cleanup_rows: int) -> None:
        self._find = "strpos" if postgres else "instr"
        if postgres:
            now_us = "CAST(floor(extract(epoch FROM statement_timestamp()) * 1000000) AS BIGINT)"
            allowed = (f"has_table_privilege(to_regclass('streammesh_sent'), '{name}')" for name in _PRIVILEGES)
            #: NULL if the table is missing, and false if this role may not use it.
            self.is_usable = f"SELECT {' AND '.join(allowed)}"
        else:
            now_us = "CAST((julianday('now') - 2440587.5) * 86400000000 AS INTEGER)"
            self.is_usable = "SELECT max(1) FROM sqlite_master WHERE name = 'streammesh_sent'"
        self.read_time = f"SELECT {now_us}"
        newest = "FROM streammesh_sent ORDER BY sent_at DESC LIMIT 1"
        self.read_newest = f"SELECT {now_us}, (SELECT sent_at {newest}), (SELECT shard {newest})"
        self._now_us = now_us
        self._cleanup_limit = f"LIMIT {cleanup_rows}{' FOR UPDATE SKIP LOCKED' if postgres else ''}"

    def delete_old(self, mesh: MeshRows) -> str:
        """Delete some rows that are older than ``:keep``. The newest row stays, because it has the database's ID."""
        return (
            "DELETE FROM streammesh_sent WHERE (shard, sent_at) IN (SELECT shard, sent_at FROM streammesh_sent "
            f"WHERE sent_at < {self._now_us} - CAST(:keep AS BIGINT) * 1000000 AND (lost IS NULL OR {mesh.kept}) "
            f"AND sent_at < (SELECT max(sent_at) FROM streammesh_sent) ORDER BY sent_at {self._cleanup_limit})"
        )

    @staticmethod
    def count_after(mesh: MeshRows) -> str:
        """Count the messages of ``mesh.after``: all, those of this mesh and those of others.

        The last column tells whether ``:position`` is that of a kept row.
        """
        return (
            f"SELECT count(*), count(CASE WHEN {mesh.own} THEN 1 END), count(CASE WHEN {mesh.foreign} THEN 1 END), "
            f"EXISTS (SELECT 1 FROM streammesh_sent WHERE shard = :shard AND sent_at = :position AND {mesh.kept}) "
            f"FROM streammesh_sent WHERE {mesh.after} AND message IS NOT NULL"
        )

    @staticmethod
    def mark_lost(mesh: MeshRows, where: str) -> str:
        """Leave rows to an operator."""
        reason = f"CASE WHEN {mesh.foreign} THEN '{FOREIGN}' ELSE '{LOST}' END"
        return f"UPDATE streammesh_sent SET lost = {reason} WHERE {where} AND message IS NOT NULL"

    @staticmethod
    def find_other_mesh(mesh: MeshRows) -> str:
        """Return whether another mesh has written after this one, among the newest rows since ``:position``."""
        return (
            f"SELECT max(CASE WHEN {mesh.foreign} THEN sent_at END) > min(CASE WHEN {mesh.own} THEN sent_at END) FROM "
            "(SELECT sent_at, headers FROM streammesh_sent WHERE sent_at > :position ORDER BY sent_at DESC LIMIT 2000) "
            "AS recent"
        )

    @staticmethod
    def insert_heartbeats(mesh: MeshRows, positions: Mapping[int, int]) -> str:
        """Insert a row without a message for each shard."""
        rows = ", ".join(f"(:s{shard:d}, {position:d}, {mesh.label})" for shard, position in positions.items())
        return f"INSERT INTO streammesh_sent (shard, sent_at, headers) VALUES {rows} ON CONFLICT DO NOTHING"

    @staticmethod
    def keep(mesh: MeshRows, rows: Mapping[int, Sent]) -> str:
        """Copy rows of one shard from the outbox, by ``seq``."""
        values = ", ".join(
            f"({seq:d}, {sent.position:d}, {_literal(sent.target)}, {_literal(' '.join(sent.headers))})"
            for seq, sent in rows.items()
        )
        return (
            "INSERT INTO streammesh_sent (shard, sent_at, seq, message, created_at, target, headers) "
            f"SELECT :shard, column2, seq, message, created_at, column3, {mesh.label} || column4 "
            f"FROM (VALUES {values}) AS sent "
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
            f"SELECT seq, {marked}, CASE WHEN lost = '{REPLACED}' THEN :replaced END, created_at "
            f"FROM (SELECT seq, row_number() OVER (ORDER BY seq) AS turn {rows}) AS numbers "
            f"JOIN (SELECT message, lost, sent_at, created_at, row_number() OVER (ORDER BY sent_at) AS turn {rows}) "
            "AS messages USING (turn)"
        )

    @staticmethod
    def at_positions(positions: Iterable[int]) -> str:
        """Return the condition for the rows that have one of these positions."""
        return f"sent_at IN ({', '.join(f'{position:d}' for position in positions) or 'NULL'})"

    @staticmethod
    def with_target(targets: Iterable[str]) -> str:
        """Return the condition for the rows that have one of these targets."""
        return f"target IN ({', '.join(map(_literal, targets)) or 'NULL'})"

    def with_headers(self, digests: Iterable[str]) -> str:
        """Return the condition for the rows that have all these headers."""
        return " AND ".join(f"{self._find}(headers, {_literal(digest)}) > 0" for digest in digests) or "1 = 0"

    @property
    def mentions_deadline(self) -> str:
        """The condition for the rows that may have a deadline."""
        return f"{self._find}(message, 'deadline') > 0"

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
