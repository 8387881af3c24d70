"""Keeps the rows that a relay has sent, and notices when Redis has lost them.

Each write moves its shard's position in the same script, and only from the position that the relay expects. So a shard
has exactly the kept rows up to its position, however Redis went back. A heartbeat is a kept row without a message.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.sql.chain import Chain
from streammesh.sql.lost_rows import pages
from streammesh.sql.relay_connection import Transaction, asking_redis
from streammesh.sql.sent_statements import REPLACED, RESEND_VALUES, MeshRows, Sent
from streammesh.sql.statements import Statements
from streammesh.sql_drivers.dedicated_connection import Statement
from streammesh.wire.names import new_id
from streammesh.wire.sent_rows import target_digest
from streammesh.wire.times import duration

#: Redis may have been restored on purpose if it has gone back further.
SHORT_LOSS_S = 600
HEARTBEAT_S = 60
#: Two live meshes both write within this time.
OTHER_MESH_S = 3 * HEARTBEAT_S


class Loss(NamedTuple):
    """Rows that one shard lacks. ``how`` describes the shard, and ``doubt`` why the rows wait for an operator."""

    shard: int
    rows: int
    how: str
    doubt: str = ""


class SentRows:
    """The table ``streammesh_sent``, for one mesh. Methods that write need the relay's lock."""

    def __init__(self, mesh: Mesh, statements: Statements) -> None:
        self._mesh, self._statements, self._sql = mesh, statements, statements.sent
        #: The rows of the mesh that Redis had when it was last asked. An emptied Redis gets a new mesh.
        self.rows = self._rows_of(mesh.created_at)
        #: Tells databases apart in Redis, even if they have one name. It is used only if the table is empty.
        self._new_id = new_id()

    def _rows_of(self, created_at: str) -> MeshRows:
        return MeshRows(target_digest("mesh", f"{self._mesh.namespace} {created_at}"), self._mesh.keys.shards)

    async def is_usable(self, tx: Transaction) -> bool | None:
        """Return None if the table is missing, and False if the database role may not use it."""
        usable = (await tx.query(self._sql.is_usable)).rows[0][0]
        return None if usable is None else bool(usable)

    async def names(self, tx: Transaction) -> Chain:
        """Return a chain without positions."""
        now, newest, shard = (await tx.query(self._sql.read_newest)).rows[0]
        return Chain(self._mesh.keys, shard.partition(" ")[0] if shard else self._new_id, now, newest or 0, self.rows)

    async def open_chain(self, tx: Transaction, timeout: float) -> Chain:
        """Read the positions. Redis is read last, so that a concurrent relay never makes it look behind."""
        chain = await self.names(tx)
        expected = (await tx.query(chain.rows.read_positions, **chain.names)).rows[0]
        keys = [self._mesh.keys.outbox_recorded(chain.id), *chain.position_keys]
        reads = [("HGET", self._mesh.keys.meta, "created_at"), *(("GET", key) for key in keys)]
        async with asking_redis(timeout):
            created_at, *found = await self._mesh.store.commands(reads)
        for key, position in zip(keys, found, strict=True):
            if position is not None and not (isinstance(position, str) and position.isdecimal()):
                raise MeshError(f"cannot read the outbox's position from the key {key}: {position}")
        self.rows = self._rows_of(created_at or "")
        if self.rows.label != chain.rows.label:
            return await self.open_chain(tx, timeout)
        chain.recorded, *positions = (int(position or 0) for position in found)
        chain.start_at([position or 0 for position in expected], positions)
        return chain

    async def pin(self, tx: Transaction, chain: Chain) -> None:
        """Keep the newest position in the table. Call this before you delete recent rows."""
        if position := max(chain.newest, chain.recorded):
            await tx.query(self._sql.pin_position, id=chain.id, position=position)

    async def take_losses(self, tx: Transaction, chain: Chain) -> list[Loss]:
        """Return lost rows to the outbox, or mark them for an operator. Nothing may be sent until that is committed."""
        behind = [shard for shard, found in enumerate(chain.found) if found < chain.expected[shard]]
        return [loss for shard in behind for loss in await self._take_loss(tx, chain, shard)]

    async def _take_loss(self, tx: Transaction, chain: Chain, shard: int) -> list[Loss]:
        await self.pin(tx, chain)
        found, where = chain.found[shard], chain.rows.after
        values = {"shard": chain.names[f"s{shard}"], "position": found}
        count, own, foreign, is_in_chain = (await tx.query(self._sql.count_after(chain.rows), **values)).rows[0]
        seconds = (chain.expected[shard] - found) / 1e6
        loss = Loss(shard, count, f"has gone back by about {duration(seconds)}" if found else "is empty")
        if not found or (seconds > SHORT_LOSS_S and not foreign):
            loss = loss._replace(doubt="this may be deliberate")
        # Rows of 0.5 do not name their mesh. They are this one's if they continue from its position.
        elif foreign or (own < count and not is_in_chain):
            loss = Loss(shard, count, "may not be the outbox's only one", "another mesh may have run them")
        delete = f"DELETE FROM streammesh_sent WHERE {where}", values
        if loss.doubt:
            await tx.together((self._sql.mark_lost(chain.rows, where), values), delete)
            return [loss]
        expired = [
            row.position
            async for rows in pages(tx, self._statements, f"{where} AND {self._sql.mentions_deadline}", values)
            for row in rows
            if row.describe(chain.now / 1e6)["reason"] == "expired"
        ]
        mark = self._sql.mark_lost(chain.rows, f"{where} AND {self._sql.at_positions(expired)}"), values
        await tx.together(mark, (self._sql.resend(where), values | RESEND_VALUES), delete)
        doubt = "their tasks are past their deadlines, but may have succeeded"
        return [loss._replace(rows=count - len(expired)), Loss(shard, len(expired), loss.how, doubt)]

    async def is_shared(self, tx: Transaction, chain: Chain) -> bool:
        """Return whether the relay of another live mesh also reads this outbox."""
        since = chain.now - OTHER_MESH_S * 1_000_000
        return bool((await tx.query(self._sql.find_other_mesh(chain.rows), position=since)).rows[0][0])

    async def heartbeat(self, tx: Transaction, chain: Chain, timeout: float) -> None:
        """Move the positions that are old, so that the distance between two positions is the length of a loss."""
        old = [shard for shard, at in enumerate(chain.expected) if chain.now - at > HEARTBEAT_S * 1_000_000]
        moved = {}
        async with asking_redis(timeout):
            for shard in old:
                prefix = self._mesh.keys.prefix(shard)
                if await self._mesh.store.run("outbox_advance", [prefix], [chain.link(shard)]) == "ok":
                    moved[shard] = chain.linked[shard]
        if moved:
            names = {f"s{shard}": chain.names[f"s{shard}"] for shard in moved}
            await tx.query(self._sql.insert_heartbeats(chain.rows, moved), **names)

    def keep(self, chain: Chain, rows: Mapping[int, Sent]) -> list[Statement]:
        """Return the statements that copy these rows from the outbox, by ``seq``."""
        by_shard: dict[int, dict[int, Sent]] = {}
        for seq, sent in rows.items():
            by_shard.setdefault(sent.shard, {})[seq] = sent
        return [
            (self._sql.keep(chain.rows, rows), {"shard": chain.names[f"s{shard}"]}) for shard, rows in by_shard.items()
        ]

    async def lost_targets(self, tx: Transaction, chain: Chain, targets: Collection[str]) -> dict[str, float]:
        """Map those of ``targets`` for which lost rows wait for an operator to the Unix time of the last such row."""
        if not targets:
            return {}
        where = f"{chain.rows.lost} AND lost <> '{REPLACED}' AND {self._sql.with_target(targets)}"
        statement = f"SELECT target, max(sent_at) FROM streammesh_sent WHERE {where} GROUP BY target"
        return {target: sent_at / 1e6 for target, sent_at in (await tx.query(statement, **chain.names)).rows}

    def replace(self, chain: Chain, targets: Collection[str]) -> list[Statement]:
        """Return the statement that separates lost rows from the new runs that have taken their IDs."""
        where = f"{chain.rows.lost} AND {self._sql.with_target(targets)}"
        return [(f"UPDATE streammesh_sent SET lost = '{REPLACED}' WHERE {where}", chain.names)] if targets else []
