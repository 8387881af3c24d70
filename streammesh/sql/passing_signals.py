"""Finds the signals that may pass the tasks and starts that a full Redis refuses."""

from __future__ import annotations

from streammesh.client.mesh import Mesh
from streammesh.sql.delivery import OutboxRow, parse
from streammesh.sql.relay_connection import Transaction, asking_redis
from streammesh.sql.sent_statements import SIGNAL_VALUES
from streammesh.sql.statements import Statements


async def signals_to_open_runs(mesh: Mesh, tx: Transaction, sql: Statements, timeout: float) -> list[OutboxRow]:
    """Return the oldest batch of such signals. Any other signal may belong to a start that waits."""
    after, skipped = 0, set[str]()
    while rows := [OutboxRow(*row) for row in (await tx.query(sql.read_signals, after=after, **SIGNAL_VALUES)).rows]:
        signals = {row: message.run for row, message in parse(rows, {}).items() if message.verb == "signal"}
        # A run that starts meanwhile stays skipped, or its signals would change their order.
        runs = [*{*signals.values()} - skipped]
        async with asking_redis(timeout):
            states = await mesh.store.commands([("HGET", mesh.keys.run(run), "state") for run in runs])
        closed = None, "succeeded", "failed", "cancelled"
        skipped |= {run for run, state in zip(runs, states, strict=True) if state in closed}
        if passing := [row for row, run in signals.items() if run not in skipped]:
            return passing
        after = rows[-1].seq
    return []
