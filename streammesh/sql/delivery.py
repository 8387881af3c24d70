"""Sends outbox rows to Redis in order, and separates undeliverable rows from outages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, InvalidName, MeshError, RunConflict, StoreUnavailable
from streammesh.runs.start_options import start_pairs
from streammesh.runtime.protected_tasks import background_task
from streammesh.runtime.trace_context import continue_trace
from streammesh.serialization import codec
from streammesh.sql.messages import OutboxMessage
from streammesh.tasks.queue import unconfirmed
from streammesh.wire.error_text import error_text


class OutboxRow(NamedTuple):
    """A row of the outbox. The text is part of its identity, because a restored database can reuse a ``seq``."""

    seq: int
    text: str


#: For each finished row, None if it was sent, or the reason why it is undeliverable.
Outcomes = dict[OutboxRow, str | None]


async def deliver(mesh: Mesh, rows: Iterable[OutboxRow], outcomes: Outcomes, until: float) -> None:
    """Send ``rows`` in order, and add each one to ``outcomes`` when it is finished.

    Starts no further round trip after the monotonic time ``until``. Raises MeshError in an outage, and sends no later
    rows.
    """
    for _, group in groupby(_parsed(rows, outcomes), _round_trip):
        # The client combines concurrent calls into one round trip, in the order in which they start.
        sending = [background_task(_deliver_row(mesh, row, message, outcomes)) for row, message in group]
        for error in await asyncio.gather(*sending, return_exceptions=True):
            if error is not None:
                raise error
        if time.monotonic() >= until:
            return


def _parsed(rows: Iterable[OutboxRow], outcomes: Outcomes) -> Iterator[tuple[OutboxRow, OutboxMessage]]:
    for row in rows:
        try:
            yield row, OutboxMessage.decode(row.text)
        except MeshError as error:
            outcomes[row] = error_text(error)


def _round_trip(item: tuple[OutboxRow, OutboxMessage]) -> str | int:
    """Group consecutive tasks, and consecutive starts. A large value needs an upload, so others would overtake it."""
    row, message = item
    return row.seq if message.verb == "signal" or len(row.text.encode()) > codec.MAX_BYTES else message.verb


async def _deliver_row(mesh: Mesh, row: OutboxRow, message: OutboxMessage, outcomes: Outcomes) -> None:
    try:
        await _send(mesh, message)
    except Exception as error:
        if _is_outage(error):
            raise
        outcomes[row] = error_text(error)
    else:
        outcomes[row] = None


def _is_outage(error: Exception) -> bool:
    """The options were checked when the row was parsed, so a `ConfigError` is about the login or the server."""
    return isinstance(error, StoreUnavailable | ConfigError) and not isinstance(error, InvalidName)


async def _send(mesh: Mesh, message: OutboxMessage) -> None:
    if mesh.spans is not None:
        continue_trace(message.trace)
    if message.verb == "enqueue":
        await mesh.queue.enqueue(message.name, message.payload, id=message.id, origin=message.origin, **message.options)
    elif message.verb == "start":
        await _start(mesh, message)
    else:
        await _signal(mesh, message)


async def _start(mesh: Mesh, message: OutboxMessage) -> None:
    options = dict(message.options)
    version = options.pop("version", 1)
    pairs = start_pairs(**options) | {"cause": message.origin}
    id = mesh.journal.id_for_key(message.id, pairs.get("key"))
    _, confirmed = await mesh.journal.start(message.name, message.payload, id=id, version=version, pairs=pairs)
    if not confirmed:
        raise unconfirmed(mesh.run(id), f"run {id}")


async def _signal(mesh: Mesh, message: OutboxMessage) -> None:
    run = message.options["run"]
    if await mesh.run(run).signal(message.name, message.payload, id=message.id) != "closed":
        return
    # If a relay has sent this row before, the signal itself may have finished the run.
    if not await mesh.store.command("HEXISTS", mesh.keys.run(run), f"signal {message.id}"):
        raise RunConflict(
            f"run {run} has finished and cannot receive the signal {message.name!r}; if you retry the run, "
            "clear this row's error afterwards"
        )
