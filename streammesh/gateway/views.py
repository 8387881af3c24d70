"""The view that a caller gets of a call, in terms that all protocols share."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from streammesh.gateway.call_record import CallRecord
from streammesh.wire.gateway_calls import HUMAN_HEADER

_BROKEN = ("poison", "no_capable_agent", "invalid_result")


@dataclass(frozen=True, slots=True)
class CallerQuestion:
    """An open question to the caller. ``problem`` says why the workflow rejected the previous answer."""

    key: str
    text: str
    options: tuple[str, ...]
    schema: dict[str, Any] | None
    problem: str
    deadline: datetime | None


@dataclass(frozen=True, slots=True)
class ChunksLost:
    """A stream item that marks trimmed chunks. The stream continues at ``cursor``."""

    cursor: str


@dataclass(frozen=True, slots=True)
class CallView:
    """A snapshot of a call. ``broken`` means that the mesh failed, not the handler."""

    id: str
    name: str
    state: str
    final: bool
    result: Any
    error: str
    broken: bool
    progress: dict[str, Any] | None
    status: dict[str, Any]
    questions: tuple[CallerQuestion, ...]
    created_at: datetime
    changed_at: datetime
    retention: float
    headers: dict[str, str]
    #: Whether only a person may answer the open questions.
    human: bool = False


def view_of(record: CallRecord, *, human: bool = False) -> CallView:
    """Translate a record. Only the text of a `Reject` or of invalid input becomes the error."""
    error = ""
    if record.state in ("succeeded", "cancelled"):
        state = record.state
    elif record.final:
        state, error = "failed", record.rejection or ("expired" if record.state == "expired" else "failed")
    else:
        state = "asking" if record.questions else "working" if record.started else "submitted"
    questions = tuple(
        CallerQuestion(key, q.text, q.options, None if q.schema is None else dict(q.schema), q.problem, q.deadline)
        for key, q in record.questions.items()
    )
    return CallView(
        id=record.id,
        name=record.name,
        state=state,
        final=record.final,
        result=record.result,
        error=error,
        broken=record.reason in _BROKEN,
        progress=record.progress,
        status=record.status,
        questions=questions,
        created_at=record.created_at,
        changed_at=record.changed_at,
        retention=record.retention,
        headers=record.headers,
        human=human or HUMAN_HEADER in record.headers,
    )
