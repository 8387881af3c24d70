"""Reopens a failed run, together with its failed children and the children that its failure cancelled."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping, Sequence
from typing import Any

from streammesh.errors import RunConflict, RunNotFound
from streammesh.runs.child_ids import child_id
from streammesh.runs.record import RunRecord
from streammesh.runs.retry_plan import plan_retry
from streammesh.runs.run_store import Journal
from streammesh.serialization import codec
from streammesh.wire.gateway_calls import end_is_final
from streammesh.wire.names import new_id
from streammesh.wire.text_checks import check_text

#: How long a retry waits for cancelled tasks and children to stop.
STOP_TIMEOUT_S = 30.0


class _Stopping(Exception):
    """A task or child that the failure cancelled is still running."""


async def retry_run(journal: Journal, id: str, by: str) -> str:
    """Retry the run ``id``. See `RunHandle.retry`."""
    return await _retry(journal, id, check_text(by, "by"))


async def check_retry(journal: Journal, id: str) -> str:
    """Return or raise what `retry_run` would, without changing anything."""
    return await _retry(journal, id, None)


async def _retry(journal: Journal, id: str, by: str | None) -> str:
    token = new_id()
    until, pause = time.monotonic() + STOP_TIMEOUT_S, 0.02
    while True:
        head = await journal.head(id)
        if head.state != "failed":
            return f"{'closed' if head.state == 'cancelled' else 'unchanged'} {head.state}"
        if head.from_archive:
            raise RunConflict(
                f"run {id} is only in the archive and cannot be retried; fork it: streammesh run fork {id} --from STEP"
            )
        if end_is_final(head.fields):
            raise RunConflict(
                f"run {id} cannot be retried: it is a gateway call, whose end is final; its caller can start a new "
                f"call, or you can continue in a new run: streammesh run fork {id} --from STEP"
            )
        try:
            runs = await _reopenings(journal, head, await journal.history(id))
            reply = "ok" if by is None else await journal.reopen(id, by, token, runs)
        except _Stopping as error:
            reply = f"stopping {error}"
        if reply == "ok":
            return reply
        if time.monotonic() > until:
            what = reply.partition(" ")[2] or "one of its children"
            raise RunConflict(f"run {id} cannot be retried yet: {what} is still stopping; try again when it has ended")
        await asyncio.sleep(pause)
        pause = min(1.0, pause * 2)


async def _reopenings(journal: Journal, head: RunRecord, records: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the items of `run_retry.lua` for a finished run and its descendants, the run itself first."""
    if not records or records[-1]["what"] != "end":
        raise _Stopping(f"run {head.id}")  # It was retried or replaced after its record was read.
    ending = codec.decode(head.fields["ending"]) if "ending" in head.fields else None
    plan = plan_retry(head.id, records, ending)
    superseded, steps = set(plan.superseded), set(plan.steps)
    tasks, cancelled = [], []
    descendants: dict[str, list[dict[str, Any]]] = {}
    reissued = {path for record in records if record["what"] == "reissued" for path in record["paths"]}
    for index in plan.unfinished:
        path = records[index]["path"]
        id = _started_id(head.id, records[0], records[index], path in reissued)
        if records[index]["what"] == "call":
            tasks.append([id, path, "failed" if path in steps else "superseded" if index in superseded else "open"])
        elif id not in descendants:
            descendants[id] = await _child_reopenings(journal, head.id, id, "" if path in steps else plan.at)
            if descendants[id] and descendants[id][0]["state"] == "cancelled":
                cancelled.append([id, path])
    item = {
        "id": head.id,
        "state": head.state,
        "length": len(records),
        "superseded": plan.superseded,
        "read": plan.index,
        "number": plan.number,
        "steps": json.dumps(plan.steps),
        "tasks": tasks,
        "cancelled": cancelled,
    }
    return [item, *(descendant for items in descendants.values() for descendant in items)]


async def _child_reopenings(journal: Journal, parent: str, id: str, cancelled_since: str) -> list[dict[str, Any]]:
    """Return the items for a child, or [] if it stays as it is. ``cancelled_since`` is '' for a failed step's child."""
    try:
        head = await journal.head(id, archive=False)
    except RunNotFound:
        return []
    if head.state == "succeeded" or head.fields.get("parent") != parent:
        return []
    records = await journal.history(id)
    if cancelled_since or not head.state.final:
        # Ignore the children that the workflow cancelled before its failure, and those that it has abandoned.
        stops = [
            record["at"]
            for record in records
            if (record["what"], record.get("by")) == ("cancel", "its parent")
            or (record["what"], record.get("error")) == ("end", "terminated with its parent")
        ]
        if not stops or stops[0] < cancelled_since:
            return []
    if not head.state.final:
        raise _Stopping(f"run {id}")
    return await _reopenings(journal, head, records)


def _started_id(run: str, first: Mapping[str, Any], command: Mapping[str, Any], reissued: bool) -> str:
    """Return the ID of a command's task or child. A fork starts the commands that it ``reissued`` under its own ID."""
    if command["what"] == "child":
        if not reissued:
            return str(command["run"])
        if not (name := command["run"].removeprefix(first["fork"]["of"])).startswith("~"):
            return f"{run}{name}"
    life, generation = first.get("life", ""), first.get("generation", 0)
    return child_id(run, command["path"], life, generation, retry=command.get("retry", 0))
