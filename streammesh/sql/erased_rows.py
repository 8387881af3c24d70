"""Deletes the waiting and the kept rows that an erasure selects."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from typing import Any

from streammesh.errors import MeshError
from streammesh.sql.chain import Chain
from streammesh.sql.messages import OutboxMessage
from streammesh.sql.relay_connection import Transaction
from streammesh.sql.sent_statements import REPLACED, SIGNAL_VALUES
from streammesh.sql.statements import Statements
from streammesh.wire.sent_rows import target_digest


async def erase_rows(
    tx: Transaction, sql: Statements, chain: Chain | None, request: Mapping[str, Any], age_s: float
) -> dict[str, Any]:
    """Delete what ``request`` selects, and return the answer. See `erasure.outbox_rows` for the fields of both.

    Rows that were written after the request stay, because a relay may get it days later.
    """
    until = (await tx.query(sql.read_time)).rows[0][0] - int(age_s)
    if chain is None:
        return await _erase_waiting(tx, sql, request, until)
    sent, selected = sql.sent, "created_at <= :until"
    by_header = sent.with_headers(request["headers"])
    if request.get("spared"):
        # Redis may still lose the work that stays.
        by_header = f"({by_header}) AND ({sent.is_signal} OR NOT {sent.with_target(request['spared'])})"
    matches = f"(({by_header}) OR {sent.with_target(request['targets'])})"
    # The run of a kept start may have expired or be lost, so the erasure does not know its ID.
    starts = f"SELECT target FROM streammesh_sent WHERE {matches} AND NOT {sent.is_signal}"
    lost = (await tx.query(f"{starts} AND lost <> '{REPLACED}'", **SIGNAL_VALUES)).rows
    answer = await _erase_waiting(tx, sql, request, until, [target for (target,) in lost])
    signals = f"{sent.is_signal} AND ({sent.with_target(request['runs'])} OR target IN ({starts}))"
    statement = f"DELETE FROM streammesh_sent WHERE {selected} AND ({matches} OR ({signals}))"
    answer["rows"] += (await tx.query(statement, until=until, **SIGNAL_VALUES)).changed
    return answer


async def _erase_waiting(
    tx: Transaction, sql: Statements, request: Mapping[str, Any], until: int, lost_runs: Iterable[str] = ()
) -> dict[str, Any]:
    headers, targets, runs = set(request["headers"]), set(request["targets"]), {*request["runs"], *lost_runs}
    own = set(request["own"]) if "own" in request else None
    spared, kept = set(request.get("spared", ())), list[str]()
    deleted = after = 0
    while rows := (await tx.query(sql.read_page, after=after)).rows:
        after, chosen = rows[-1][0], []
        for seq, text, created_at in rows:
            with suppress(MeshError):
                message = OutboxMessage.decode(text)
                # A row that a relay of 0.5 has restored has a new `created_at`.
                if min(created_at, message.first_sent or created_at) > until:
                    continue
                has_headers = bool(headers and headers <= {*message.header_digests})
                matches = (has_headers and _is_own(message.cause, own)) or message.target in targets
                if matches or (message.verb == "signal" and message.target in runs):
                    chosen.append(seq)
                elif has_headers and target_digest("task", message.cause) not in spared:
                    kept.append(message.id)
                if message.verb == "start":
                    # The signals that follow a start share its fate.
                    (runs.add if matches else runs.discard)(message.target)
        if chosen:
            deleted += (await tx.query(sql.delete_messages(chosen))).changed
    return {"rows": deleted, "kept": kept}


def _is_own(cause: str, own: Container[str] | None) -> bool:
    """Return whether the work ``cause`` serves only the erased customer. ``own`` is None if they shared no work."""
    return not cause or own is None or target_digest("task", cause) in own
