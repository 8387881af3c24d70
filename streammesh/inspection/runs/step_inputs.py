"""Reads the inputs of a run's steps.

The journal holds small payloads and what local steps record. Other inputs come from the task or child run, until its
record expires.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from typing import Any, cast

from streammesh.errors import PayloadError, StorageUnavailable
from streammesh.inspection.large_value_sizes import sized_field
from streammesh.inspection.runs.conversation import RequestedCalls
from streammesh.inspection.runs.run_history import RunSteps, Step
from streammesh.runs.engine.journal_records import Record, read_record
from streammesh.runs.model_steps import is_model_step, parsed, tool_name
from streammesh.runs.packing.stored_form import packed_length
from streammesh.runs.run_store import Journal
from streammesh.serialization import codec
from streammesh.store.lenient_replies import list_of, whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: A larger input is not read. Journals keep larger start records elsewhere, so this also bounds a child's input.
MAX_INPUT_BYTES = 16 * 1024
#: The maximum number of inputs that are read from outside the journal.
MAX_READS = 120
#: The seconds for reading the journals of packed children, and how many are read concurrently.
PACKED_TIMEOUT_S, CONCURRENT_PACKED = 3.0, 8


async def step_inputs(store: Store, keys: Keys, run: RunSteps, steps: Iterable[Step]) -> dict[int, Any]:
    """Return the known inputs of `steps` by journal index, at a bounded cost."""
    inputs: dict[int, Any] = {}
    elsewhere, requested = [], cache(partial(RequestedCalls, run))
    for step in steps:
        record = run.records[step.index]
        if (input := _in_journal(step, record, requested)) is not None:
            inputs[step.index] = input
        elif step.what == "child" or (step.what == "call" and 0 < whole(record.get("bytes")) <= MAX_INPUT_BYTES):
            elsewhere.append(step)
    del elsewhere[:-MAX_READS]
    reads = (
        ("LRANGE", keys.journal(step.id), 0, 0) if step.what == "child" else ("HMGET", keys.task(step.id), "payload")
        for step in elsewhere
    )
    replies = [*map(list_of, await store.commands(reads))]
    await _unpack_starts(store, keys, elsewhere, replies)
    for step, reply in zip(elsewhere, replies, strict=True):
        for text in filter(None, reply):
            with suppress(PayloadError):
                value = codec.decode_object(text)
                if (input := _first_input(cast("Record", value)) if step.what == "child" else value) is not None:
                    inputs[step.index] = input
    return inputs


async def _unpack_starts(store: Store, keys: Keys, steps: list[Step], replies: list[list[str]]) -> None:
    """Replace the stubs of packed children with their start records. `full_input` reports why one cannot be read."""

    async def unpack(at: int) -> None:
        with suppress(PayloadError, StorageUnavailable):
            texts = Journal(store, keys).read(steps[at].id, 1)
            replies[at] = [text async for text in texts if len(text) <= MAX_INPUT_BYTES]

    packed = [at for at, step in enumerate(steps) if step.what == "child" and any(map(packed_length, replies[at]))]
    with suppress(TimeoutError):
        async with asyncio.timeout(PACKED_TIMEOUT_S):
            for first in range(0, len(packed), CONCURRENT_PACKED):
                await asyncio.gather(*map(unpack, packed[first : first + CONCURRENT_PACKED]))


async def full_input(store: Store, keys: Keys, run: RunSteps, step: Step, record: Record) -> tuple[Any, str]:
    """Return a step's input of any size and '', or None and why it is unknown. A timer, for example, has neither."""
    if (input := _in_journal(step, record, partial(RequestedCalls, run))) is not None:
        return input, ""
    match step.what:
        case "call":
            if text := await store.command("HGET", keys.task(step.id), "payload"):
                return sized_field(text), ""
            return None, "The input is no longer available. It was too large for the journal, and the task has expired."
        case "child":
            async for text in Journal(store, keys).read(step.id, 1):
                input = _first_input(read_record(text))
            gone = "The input is not recorded here, and the child run has left Redis or continued as new."
            return input, gone if input is None else ""
        case "ask":
            return None, "The journal records only the start of a question's first line."
        case "step" if not (is_model_step(record) or tool_name(record)):
            return None, (
                "The input is not recorded. To store the arguments of future run.step calls, declare the workflow with "
                "@agent.workflow(…, record_arguments=True)."
            )
        case "step" | "vote" | "collect" | "auction":
            return None, "The input is not recorded in the journal."
    return None, ""


def _in_journal(step: Step, record: Record, requested: Callable[[], RequestedCalls]) -> Any:
    match record:
        case {"payload": payload} if step.path:
            return payload
        case {"shown": {"tool": str(), "arguments": arguments}}:
            return parsed(arguments)
        case {"shown": {"$arguments": shown}} | {"shown": shown}:
            return shown
        case {"digest": _} if tool_name(record) and (call := requested().executed_by(record)):
            return call.arguments
    return None


def _first_input(start: Record) -> Any:
    """Return the input in a child's start record. A later generation does not have the input that the parent gave."""
    return None if start.get("generation") else start.get("input")
