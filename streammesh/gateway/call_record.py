"""Describes a task or run to its outside caller. Exception texts are not part of it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any, Literal

from streammesh.runs.inbox import Question
from streammesh.runs.open_questions import AwaitedQuestion
from streammesh.runs.record import first_workflow
from streammesh.serialization import codec
from streammesh.tasks.results import is_open
from streammesh.wire.gateway_calls import CALL_HEADER, UNINHERITED_HEADERS, call_retention, input_problem

_TIMES = ("enqueued_at", "started_at", "changed_at", "finished_at")
#: The record fields that a listing reads, in addition to those that every index search returns.
LISTED_FIELDS = (
    *_TIMES,
    "waiters",
    "agent",
    "error",
    "error_detail",
    "reason",
    "ending",
    "progress",
    "status",
    f"header.{CALL_HEADER}",
)


@dataclass(frozen=True, slots=True)
class CallRecord:
    """A snapshot of a call.

    - ``state``: the value of a `TaskState` or `RunState`.
    - ``started``: whether an agent has ever claimed the call.
    - ``rejection``: a text for the caller, from the `Reject` that failed the call or about its invalid input.
    - ``reason``: the reason code of a dead task.
    - ``retention``: the seconds for which the call is kept after its end.
    - ``questions``: the open questions to the caller, oldest first, by a key that no later question has.
    - ``asking``: the workflows that wait for those questions, directly or through a child.
    """

    id: str
    kind: Literal["task", "run"]
    name: str
    owner: str
    state: str
    final: bool
    started: bool
    result: Any
    rejection: str | None
    reason: str
    progress: dict[str, Any] | None
    status: dict[str, Any]
    headers: dict[str, str]
    created_at: datetime
    changed_at: datetime
    retention: float
    questions: dict[str, Question]
    asking: frozenset[str]


def is_call_of(fields: Mapping[str, str], owner: str | None) -> bool:
    """Return whether a record is a call of ``owner``, or of anyone for None. Copied headers do not make it a call."""
    return call_retention(fields) is not None and owner in (None, fields.get(f"header.{CALL_HEADER}"))


def call_record(id: str, fields: Mapping[str, str], questions: Sequence[AwaitedQuestion] = ()) -> CallRecord:
    """Build the snapshot from the stored ``fields``."""
    state, is_run = fields["state"], id.startswith("r-")
    rejection = None
    if state == "failed":
        # Only `Reject` fails a task. Other exceptions make it dead.
        ending = codec.decode(fields.get("ending", "{}"))
        rejection = ending.get("rejected", ending.get("invalid")) if is_run else fields.get("error", "")
    elif state == "dead":
        rejection = input_problem(fields)
    times = [datetime.fromisoformat(fields[name]) for name in _TIMES if name in fields]
    headers = {name[7:]: value for name, value in fields.items() if name.startswith("header.")}
    return CallRecord(
        id=id,
        kind="run" if is_run else "task",
        name=first_workflow(fields)[0],
        owner=headers.get(CALL_HEADER, ""),
        state=state,
        final=not is_open(state),
        started="agent" in fields,
        result=codec.decode_record(fields["result"], "result") if state == "succeeded" and "result" in fields else None,
        rejection=rejection,
        reason=fields.get("reason", "") if state == "dead" else "",
        progress=codec.decode(fields["progress"]) if "progress" in fields else None,
        status=codec.decode(fields.get("status", "{}")),
        headers={name: value for name, value in headers.items() if name not in UNINHERITED_HEADERS},
        created_at=times[0],
        changed_at=max(times),
        retention=call_retention(fields) or 0.0,
        questions={_key(id, question, repeated): question for question, repeated, _ in questions},
        asking=frozenset(name for asked in questions for name in asked.workflows),
    )


def _key(call: str, question: Question, repeated: bool) -> str:
    if question.run == call and question.name and not repeated:
        return question.name
    # Clients may remember the keys that they have answered, so another question must never reuse one.
    return f"{question.name or 'ask'}.{sha256(question.id.encode()).hexdigest()[:10]}"
