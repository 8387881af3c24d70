"""Lists, resends and dismisses the kept rows that wait for `streammesh outbox recover`."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from streammesh.errors import MeshError
from streammesh.sql.chain import Chain
from streammesh.sql.messages import OutboxMessage
from streammesh.sql.relay_connection import Transaction
from streammesh.sql.sent_statements import RESEND_VALUES
from streammesh.sql.statements import Statements

#: A relay rejects any other action.
ACTIONS = ("count", "resend", "dismiss", "list", "resend some", "dismiss some")
#: How many rows are read to count their kinds, and about how many one answer lists.
SAMPLE_ROWS, LISTED_ROWS = 200, 5000


class KeptRow(NamedTuple):
    """A row of ``streammesh_sent``."""

    position: int
    text: str
    seq: int
    created_at: int
    lost: str | None

    def describe(self, now: float) -> dict[str, Any]:
        """Return what an operator needs to decide. A task's ``reason`` is ``expired`` if its deadline has passed."""
        found = {"position": self.position, "seq": self.seq, "time": self.created_at, "reason": self.lost}
        with suppress(MeshError):
            message = OutboxMessage.decode(self.text)
            deadline = message.verb == "enqueue" and message.options.get("deadline")
            found |= {"reason": "expired"} if deadline and deadline.timestamp() <= now else {}
            return found | {"id": message.id, "verb": message.verb, "name": message.name, "run": message.run}
        return found | {"id": "", "verb": "unreadable", "name": "", "run": ""}


async def pages(
    tx: Transaction, sql: Statements, where: str, values: Mapping[str, Any], after: int = 0
) -> AsyncIterator[list[KeptRow]]:
    """Yield the kept rows that meet a condition, in the order of their positions."""
    statement = sql.batch("sent_at, message, seq, created_at, lost", "streammesh_sent", f"{where} AND sent_at > :after")
    while rows := [KeptRow(*row) for row in (await tx.query(statement, after=after, **values)).rows]:
        yield rows
        after = rows[-1].position


async def count_lost(tx: Transaction, chain: Chain, where: str = "") -> tuple[int, float | None, float | None]:
    """Return the number of rows that wait for an operator, and the Unix times of the first and the last."""
    statement = f"SELECT count(*), min(sent_at), max(sent_at) FROM streammesh_sent WHERE {where or chain.rows.lost}"
    count, first, last = (await tx.query(statement, **chain.names)).rows[0]
    return count, first and first / 1e6, last and last / 1e6


async def recover(tx: Transaction, sql: Statements, chain: Chain, request: Mapping[str, Any]) -> dict[str, Any]:
    """Carry out one of `ACTIONS`, and describe its rows."""
    (action, _, some), where = request["action"].partition(" "), chain.rows.lost
    if action == "list":
        items: list[dict[str, Any]] = []
        async for rows in pages(tx, sql, where, chain.names, request["after"]):
            items += [row.describe(chain.now / 1e6) for row in rows]
            if len(items) >= LISTED_ROWS:
                break
        return {"items": items, "more": len(items) >= LISTED_ROWS}
    if some:
        where += f" AND {sql.sent.at_positions(request['positions'])}"
    count, first, last = await count_lost(tx, chain, where)
    heads = f"SELECT substr(message, 1, 600) FROM streammesh_sent WHERE {where} LIMIT {SAMPLE_ROWS}"
    kinds = Counter(OutboxMessage.kind_of(head) for (head,) in (await tx.query(heads, **chain.names)).rows)
    delete = f"DELETE FROM streammesh_sent WHERE {where}", chain.names
    if action == "resend":
        await tx.together((sql.sent.resend(where), chain.names | RESEND_VALUES), delete)
    elif action == "dismiss":
        await tx.together(delete)
    return {"rows": count, "first_sent": first, "last_sent": last, "kinds": dict(kinds.most_common(20))}
