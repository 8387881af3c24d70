"""Reads the inputs of a run's tasks and child runs, at a bounded cost."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from streammesh.errors import PayloadError
from streammesh.inspection.run_history import RunSteps, Step
from streammesh.serialization import codec
from streammesh.store.lenient_replies import list_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: A larger input is not read. Journals keep larger start records elsewhere, so this also bounds a child's input.
MAX_INPUT_BYTES = 16 * 1024
#: The maximum number of inputs that are read from outside the journal.
MAX_READS = 120


async def step_inputs(store: Store, keys: Keys, run: RunSteps, steps: Iterable[Step]) -> dict[str, Any]:
    """Return the known inputs of `steps` by journal path.

    The journal holds small payloads. Other inputs come from the task or child run, until its record expires.
    """
    commands = {record["path"]: record for record in run.records if record["what"] in ("call", "child")}
    inputs: dict[str, Any] = {}
    reads: list[tuple[Step, tuple[Any, ...]]] = []
    for step in steps:
        record = commands.get(step.path, {})
        if "payload" in record:
            inputs[step.path] = record["payload"]
        elif step.what == "child":
            reads.append((step, ("LRANGE", keys.journal(step.id), 0, 0)))
        elif 0 < whole(record.get("bytes")) <= MAX_INPUT_BYTES:
            reads.append((step, ("HMGET", keys.task(step.id), "payload")))
    del reads[:-MAX_READS]
    for (step, _), reply in zip(reads, await store.commands(read for _, read in reads), strict=True):
        for text in filter(None, list_of(reply)):
            with suppress(PayloadError):
                value = codec.decode_object(text)
                inputs[step.path] = value.get("input") if step.what == "child" else value
    return inputs
