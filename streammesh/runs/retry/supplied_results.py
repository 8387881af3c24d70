"""Lets an operator supply a step's result. For a failed run's child, the next retry uses that result."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from streammesh.errors import RunNotFound
from streammesh.runs.bulk_actions import belongs_to_parent
from streammesh.runs.engine.earlier_calls import StartedIds
from streammesh.runs.engine.earlier_releases import converted
from streammesh.runs.retry.fork_preview import ending_of
from streammesh.runs.retry.plan import UnsafeRetry, plan_retry
from streammesh.runs.run_store import Journal
from streammesh.wire.text_checks import check_text


async def skip_step(journal: Journal, id: str, path: str, result: Any, by: str) -> str:
    """Do the work of `RunHandle.skip`."""
    child = None
    with suppress(RunNotFound, UnsafeRetry):
        child = await _child_to_reopen(journal, id, check_text(path, "path"))
    return await journal.skip(id, path, result, by=by, child=child)


async def _child_to_reopen(journal: Journal, id: str, path: str) -> tuple[str, int] | None:
    """Return the ID of the child at ``path`` and the journal's length, if a retry would ask for that child again."""
    head = await journal.head(id, archive=False)
    if not (head.state == "failed" or (head.state == "cancelled" and belongs_to_parent(head))):
        return None
    records = converted(await journal.history(id))
    if not records or records[-1]["what"] != "end":
        return None
    for index in plan_retry(id, records, ending_of(head)).unfinished:
        command = records[index]
        if (command["what"], command["path"]) == ("child", path) and "detached" not in command:
            return StartedIds(id, records).of(index, command), len(records)
    return None
