"""Signals that wait in the outbox for their run, in order, while other rows pass them.

A waiting row has an error, which is a reason followed by the run's ID. The relay clears it when the reason has gone. A
later signal to the same run gets the same error, so it cannot overtake.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from streammesh.client.mesh import Mesh
from streammesh.runs.child_ids import with_ancestors
from streammesh.sql.relay_connection import Transaction, asking_redis
from streammesh.sql.statements import BATCH_ROWS, Statements
from streammesh.wire.sent_rows import target_digest
from streammesh.wire.times import iso

#: After a loss, a parent needs some time to start its child again.
MISSING_WAIT_S = 600

#: Errors with this start need no attention in the outbox. They are stored, so they must never change.
HELD = "waiting: "
FAILED = f"{HELD}the signal is sent after a retry of the failed run "
BEHIND_LOST = f"{HELD}the signal is sent after `streammesh outbox recover`, because Redis lost earlier rows of the run "
MISSING = "RunNotFound: the signal is sent if its run starts within ten minutes. No run has the ID "
NEVER_FOUND = "RunNotFound: no run has the ID "


def waits_in(errors: Collection[str]) -> dict[str, str]:
    """Map the ID of each run that signals wait for to one of their ``errors``."""
    reasons = FAILED, BEHIND_LOST, MISSING
    return {error[len(reason) :]: error for error in errors for reason in reasons if error.startswith(reason)}


async def read_errors(tx: Transaction, sql: Statements, last: int) -> list[str]:
    """Return the errors of the signals that wait, up to the row ``last``."""
    return [error for (error,) in (await tx.query(sql.errors_before, last=last, held=HELD, missing=MISSING)).rows]


async def ended_waits(mesh: Mesh, errors: Collection[str], lost: Collection[str], timeout: float) -> list[str]:
    """Return the ``errors`` whose reason has gone. ``lost`` has the targets that still have lost rows."""
    runs = {error: run for error in errors for run in waits_in([error])}
    async with asking_redis(timeout):
        states = await mesh.store.commands([("HGET", mesh.keys.run(run), "state") for run in runs.values()])
    return [
        error
        for (error, run), state in zip(runs.items(), states, strict=True)
        if (error.startswith(FAILED) and state != "failed")
        or (error.startswith(MISSING) and state is not None)
        or (error.startswith(BEHIND_LOST) and target_digest("run", run) not in lost)
    ]


async def started_since(mesh: Mesh, times: Mapping[str, float], timeout: float) -> set[str]:
    """Return the runs that a client has started after their Unix time in ``times``, with or without a parent.

    After a loss, an older parent or a schedule starts the same run again, so such a run does not count.
    """
    ids = [*{id for run in times for id in with_ancestors(run) if "~" not in id}]
    async with asking_redis(timeout):
        found = await mesh.store.commands([("HGET", mesh.keys.run(id), "started_at") for id in ids])
    started = {id: at for id, at in zip(ids, found, strict=True) if isinstance(at, str)}
    outermost = {run: next((started[id] for id in with_ancestors(run) if id in started), "") for run in times}
    return {run for run, at in outermost.items() if at > iso(1000 * times[run])}


async def end_waits(tx: Transaction, sql: Statements, last: int, errors: Collection[str], ended: list[str]) -> None:
    """Let the rows with the ``ended`` errors be sent. Of the other ``errors``, end those that have lasted too long."""
    for start in range(0, len(ended), BATCH_ROWS):
        values: Mapping[str, str] = {f"e{n}": error for n, error in enumerate(ended[start : start + BATCH_ROWS])}
        await tx.query(sql.end_wait.format(", ".join(f":{name}" for name in values)), **values)
    if any(error.startswith(MISSING) for error in errors):
        await tx.query(sql.give_up_wait, last=last, missing=MISSING, final=NEVER_FOUND, wait=MISSING_WAIT_S)
