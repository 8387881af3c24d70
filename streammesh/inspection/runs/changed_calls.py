"""Reads the old and the new arguments of a run that is stuck only because they differ."""

from __future__ import annotations

from typing import Any, NamedTuple

from streammesh.inspection.runs.run_history import RunSteps
from streammesh.inspection.runs.step_inputs import full_input
from streammesh.runs.engine.journal_records import ACCEPT_OFFER
from streammesh.serialization import codec
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


class ChangedCall(NamedTuple):
    """Unknown arguments are None. ``reason`` says why the old ones are."""

    path: str
    old: Any
    reason: str
    new: Any


class ChangedCalls(NamedTuple):
    """The first changed calls of a run, and the number of all."""

    calls: list[ChangedCall]
    total: int


async def changed_calls(store: Store, keys: Keys, run: RunSteps) -> ChangedCalls | None:
    """Return the changed calls, or None unless accepting them lets the run continue."""
    fields = run.head.fields
    if run.head.state != "stuck" or ACCEPT_OFFER not in fields.get("error", ""):
        return None
    stored = codec.decode_object(fields.get("changes", "{}"))
    steps, calls = {step.path: step for step in run.steps}, []
    for call in stored.get("calls", ()):
        if step := steps.get(call["path"]):
            old, reason = await full_input(store, keys, run, step, run.records[step.index])
            calls.append(ChangedCall(step.path, old, reason, call["arguments"]))
    return ChangedCalls(calls, stored.get("count", 0))
