"""The exceptions that journal records raise in a workflow."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from streammesh.errors import (
    Declined,
    NoBids,
    NonDeterminism,
    StepFailed,
    StepInDoubt,
    TaskCancelled,
    TaskExpired,
    note_error_text,
)
from streammesh.runs.engine.journal_records import INVALID_UTF8, FailureDetails, OutcomeRecord, Record, StepRecord
from streammesh.runtime.root_causes import cause_of, cause_type_in, with_cause
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.wire.error_text import error_type_of, leaves_of, reason_text


class UnreadInvalidValue(NonDeterminism):
    """A value failed validation, and no execution has read it before.

    The agent continues if no agent has other code. It raises this for a missing `run.patched` guard too.
    """


def error_of(record: OutcomeRecord) -> BaseException:
    """The exception that a ``failed`` record raises where its command is awaited."""
    message = _as_raised(record.get("error") or record["state"])
    match record["state"]:
        case "cancelled":
            return TaskCancelled(message, id=record["of"])
        case "expired":
            return TaskExpired(message, id=record["of"])
        case "no_bids" | "all_refused":
            return NoBids(message, id=record["of"])
        case "declined":
            return Declined(message, path=record["of"], by=record.get("by", ""), note=record.get("note", ""))
        case "failed":
            # A task's handler rejected it with its own reason. For other commands, see `with_type`.
            error = StepFailed(message, path=record["of"], **_about(record))
            error._subclass = record.get("subclass", "")
            # Only the record of a task has an attempt count. Up to 0.6, an auction's dead task has this state too.
            if "attempts" in record and not (record.get("detail") and error_type_of(message)):
                return _rejected(with_cause(error, error._subclass or "Reject", record.get("cause_data", "")), message)
            return _rejected(_with_recorded_cause(error, record), record.get("rejected"))
        case _:
            error = StepFailed(message, path=record["of"], error_type=error_type_of(message), **_about(record))
            return _with_recorded_cause(error, record)


async def with_type(outcome: Awaitable[Any]) -> Any:
    """Await the outcome of a child or an auction, and add the exception's class name to a failure."""
    try:
        return await outcome
    except StepFailed as error:
        error.error_type = error_type_of(error.reason)
        raise


def error_of_step(record: StepRecord) -> BaseException | None:
    """Return the exception that a local step's record raises, or None if the step succeeded."""
    if "doubt" in record:
        return StepInDoubt(record["error"])
    if "error" not in record:
        return None
    message = _as_raised(record["error"])
    error = StepFailed(message, path=record["path"], error_type=error_type_of(message), **_about(record))
    return _rejected(_with_recorded_cause(error, record), record.get("rejected"))


def cause_fields(error: BaseException) -> Record:
    """Return the fields of a failed step's record for the parts of its root cause that the error's text lacks."""
    kind, data = cause_of(error)
    fields: Record = {} if kind == type(error).__name__ else {"cause_type": kind}
    return {**fields, "cause_data": data} if data else fields


def _with_recorded_cause(error: StepFailed, record: FailureDetails) -> StepFailed:
    return with_cause(error, record.get("cause_type") or cause_type_in(error.reason), record.get("cause_data", ""))


def _as_raised(message: str) -> str:
    if message == INVALID_UTF8:
        # The decoder has supplied this text, so it is not in the journal.
        note_error_text()
    return message


def _rejected(error: StepFailed, rejection: str | None) -> StepFailed:
    if rejection is not None:
        error._rejection = rejection
    return error


def rejection_of(error: BaseException | None) -> Record:
    """Return the record field ``rejected`` if ``error`` is a `Reject` or the failure of a step that raised one."""
    # A TaskGroup wraps the failures of its tasks.
    first, *others = leaves_of(error) if isinstance(error, BaseExceptionGroup) else [error]
    if not all(map(rejection_of, others)):
        return {}
    if isinstance(first, Reject):
        return {"rejected": reason_text(getattr(first, "reason", first))}
    return {"rejected": first._rejection} if isinstance(first, StepFailed) and first._rejection is not None else {}


def _about(record: FailureDetails) -> dict[str, Any]:
    """Return the optional details of a failure."""
    return {name: record.get(name) for name in ("attempts", "detail", "data") if name in record}
