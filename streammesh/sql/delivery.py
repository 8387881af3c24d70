"""Sends outbox rows to Redis in order, and separates undeliverable rows from outages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, InvalidName, MeshError, RunConflict, RunNotFound, StoreUnavailable
from streammesh.runs.start_options import start_pairs
from streammesh.runtime.protected_tasks import background_task
from streammesh.runtime.trace_context import continue_trace
from streammesh.serialization import codec
from streammesh.sql.chain import Chain
from streammesh.sql.messages import OutboxMessage
from streammesh.sql.sent_statements import Sent
from streammesh.sql.waiting_signals import BEHIND_LOST, FAILED, MISSING
from streammesh.tasks.queue import unconfirmed
from streammesh.wire.error_text import error_text
from streammesh.wire.keyword_options import KEYWORDS_FIELD
from streammesh.wire.sent_rows import Unlinked


class OutboxRow(NamedTuple):
    """A row of the outbox. The text is part of its identity, because a restored database can reuse a ``seq``."""

    seq: int
    text: str
    created_at: int = 0


#: For each finished row, its error, or what to keep of it if it was sent. That is None without ``streammesh_sent``.
Outcomes = dict[OutboxRow, str | Sent | None]


@dataclass(slots=True)
class RowBatch:
    """The rows to send, and what decides their fate."""

    messages: dict[OutboxRow, OutboxMessage]
    chain: Chain | None
    #: The seconds by which the clock of Redis is ahead of the database's.
    skew: float = 0.0
    #: Run ID -> the error of the signals that wait for that run.
    waits: dict[str, str] = field(default_factory=dict)
    #: The targets whose lost rows wait for an operator, and those of them whose run this batch has started anew.
    lost: set[str] = field(default_factory=set)
    replaced: set[str] = field(default_factory=set)


def parse(rows: Iterable[OutboxRow], outcomes: Outcomes) -> dict[OutboxRow, OutboxMessage]:
    """Return the valid messages, and add the errors of the others to ``outcomes``."""
    messages = {}
    for row in rows:
        try:
            messages[row] = OutboxMessage.decode(row.text)
        except MeshError as error:
            outcomes[row] = error_text(error)
    return messages


async def deliver(mesh: Mesh, batch: RowBatch, outcomes: Outcomes, until: float) -> None:
    """Send a batch in order, and add each row to ``outcomes`` when it is finished.

    Starts no further round trip after the monotonic time ``until``, or after a shard has refused a link. Raises
    MeshError in an outage, and sends no later rows.
    """
    for _, group in groupby(batch.messages.items(), _round_trip):
        # The client combines concurrent calls into one round trip, in the order in which they start.
        sending = [background_task(_deliver_row(mesh, batch, row, message, outcomes)) for row, message in group]
        errors = [error for error in await asyncio.gather(*sending, return_exceptions=True) if error is not None]
        for error in errors:
            if not isinstance(error, Unlinked):
                raise error
        if errors or time.monotonic() >= until:
            return


def _round_trip(item: tuple[OutboxRow, OutboxMessage]) -> str | int:
    """Group consecutive tasks, and consecutive starts. A large value needs an upload, so others would overtake it."""
    row, message = item
    return row.seq if message.verb == "signal" or len(row.text.encode()) > codec.MAX_BYTES else message.verb


async def _deliver_row(mesh: Mesh, batch: RowBatch, row: OutboxRow, message: OutboxMessage, outcomes: Outcomes) -> None:
    if message.verb == "signal":
        if batch.lost and message.target in batch.lost:
            batch.waits.setdefault(message.run, BEHIND_LOST + message.run)
        if message.run in batch.waits:
            outcomes[row] = batch.waits[message.run]
            return
    link, sent = batch.chain.link_message(message) if batch.chain else ("", None)
    # A row that a relay of 0.5 has restored has a new ``created_at``.
    written = min(row.created_at, message.first_sent or row.created_at) + batch.skew
    try:
        await _send(mesh, batch, message, link, 0 if mesh.store.movable else int(1000 * written))
    except Exception as error:
        if isinstance(error, Unlinked) or _is_outage(error):
            raise
        outcomes[row] = error_text(error)
    else:
        outcomes[row] = batch.waits.get(message.run, sent) if message.verb == "signal" else sent


def _is_outage(error: Exception) -> bool:
    """The options were checked when the row was parsed, so a `ConfigError` is about the login or the server."""
    return isinstance(error, StoreUnavailable | ConfigError) and not isinstance(error, InvalidName)


async def _send(mesh: Mesh, batch: RowBatch, message: OutboxMessage, link: str, written_ms: int) -> None:
    if mesh.spans is not None:
        continue_trace(message.trace)
    if message.verb == "enqueue":
        options = {"id": message.id, "origin": message.origin, "link": link, **message.options}
        # With `via`, `erase` does not take the work that this task starts for the work of a client's task.
        cause = ("causation", message.cause, "via", "~0") if message.cause else ()
        await mesh.queue.enqueue(message.name, message.fields, keywords=message.keywords, cause=cause, **options)
    elif message.verb == "start":
        if await _start(mesh, message, link) and batch.lost and message.target in batch.lost:
            batch.lost.remove(message.target)
            batch.replaced.add(message.target)
    elif reason := await _signal(mesh, message, link, written_ms):
        batch.waits[message.run] = reason + message.run


async def _start(mesh: Mesh, message: OutboxMessage, link: str) -> bool:
    """Start the run, and return whether it is new."""
    options = dict(message.options)
    version = options.pop("version", 1)
    pairs = start_pairs(**options) | {"cause": message.origin} | ({"link": link} if link else {})
    pairs["call_ids"] = str(message.by_arguments)
    if message.cause:
        pairs["causation"] = message.cause
    if message.keywords:
        pairs[KEYWORDS_FIELD] = message.keywords
    id = mesh.journal.id_for_key(message.id, pairs.get("key"))
    created, confirmed = await mesh.journal.start(message.name, message.fields, id=id, version=version, pairs=pairs)
    if not confirmed:
        raise unconfirmed(mesh.run(id), f"run {id}")
    return created


async def _signal(mesh: Mesh, message: OutboxMessage, link: str, written_ms: int) -> str:
    """Send the signal. Return '' if the run has it, or else the reason why it must wait."""
    run, signal = message.run, (message.name, message.payload, message.id)
    try:
        if await mesh.journal.deliver(run, "signal", *signal, link=link, written_ms=written_ms) != "closed":
            return ""
    except RunNotFound:
        if not link:
            raise
        return MISSING
    # If a relay has sent this row before, the signal itself may have finished the run.
    state, received = await mesh.store.command("HMGET", mesh.keys.run(run), "state", f"signal {message.id}")
    if received:
        return ""
    if state in (None, "succeeded", "cancelled"):
        raise RunConflict(f"run {run} has finished and cannot receive the signal {message.name!r}")
    # If the run is open, it was retried a moment ago, and the wait ends at once.
    return FAILED
