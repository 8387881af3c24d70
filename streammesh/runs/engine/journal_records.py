"""The kinds of journal records, and the exceptions that they raise in a workflow.

Commands are the workflow's requests. Notifications (``done failed fired signal cancel step end``) are the answers and
events that it receives in journal order. ``start`` is the first record, and ``reissued`` notes that a fork has sent the
original run's open commands again. `earlier_calls` describes ``retry``, ``resent`` and ``superseded``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any

from streammesh.errors import (
    Declined,
    InvalidPayload,
    NoBids,
    NonDeterminism,
    StepFailed,
    StepInDoubt,
    TaskCancelled,
    TaskExpired,
)
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.serialization import codec
from streammesh.serialization.large_reference import MARK, decode_with_reference
from streammesh.wire.error_text import error_type_of, leaves_of, reason_text
from streammesh.wire.rewording import error_message
from streammesh.wire.text_checks import check_text, is_text

#: The journal length, in commands, at which a run gets a warning, and the limit.
WARN_COMMANDS = 4_000
MAX_COMMANDS = 20_000

COMMANDS = frozenset(
    ("call", "auction", "timer", "child", "begin", "patched", "step", "vote", "collect", "ask", "hold")
)
#: The records that reach an open run from outside.
ANSWERS = frozenset(("done", "failed", "fired", "signal", "cancel"))
#: The path prefix of a patch that does not apply to the run, when its commands alone would not show that.
OLD_WAY = "unpatched/"
#: The paths of the marks that keep agents of earlier releases from executing a retried run. 0.3 wrote the first.
RETRY_MARKS = ("retry/", "retry/2")
#: The path of the mark that stops agents of 0.4, which take any ``resent`` or ``reissued`` record for the last one.
PIECES_MARK = "resend/"
#: The marks that no workflow code issues.
FENCES = (*RETRY_MARKS, PIECES_MARK)
_SILENT = frozenset(("start", "reissued", "retry", "resent", "superseded"))


class UnreadInvalidValue(NonDeterminism):
    """A value failed validation, and no execution has read it before."""


_INVALID_UTF8 = "the recorded result is not valid UTF-8, so the journal record is damaged"


def is_told(record: Mapping[str, Any]) -> bool:
    """Return whether a record is a notification. A local step's record is both a notification and a command."""
    what = record["what"]
    return what == "step" or (what not in COMMANDS and what not in _SILENT)


def named(record: Mapping[str, Any]) -> str:
    """Describe a command for an error message."""
    return f"{record['what']} {record.get('name', '')!r}"


def error_of(record: Mapping[str, Any]) -> BaseException:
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
            # Only the record of a task has an attempt count.
            return _rejected(error, message if "attempts" in record else record.get("rejected"))
        case _:
            return StepFailed(message, path=record["of"], error_type=error_type_of(message), **_about(record))


async def with_type(outcome: Awaitable[Any]) -> Any:
    """Await the outcome of a child or an auction, and add the exception's class name to a failure."""
    try:
        return await outcome
    except StepFailed as error:
        error.error_type = error_type_of(error.reason)
        raise


def error_of_step(record: Mapping[str, Any]) -> BaseException | None:
    """Return the exception that a local step's record raises, or None if the step succeeded."""
    if "doubt" in record:
        return StepInDoubt(record["error"])
    if "error" not in record:
        return None
    message = _as_raised(record["error"])
    error = StepFailed(message, path=record["path"], error_type=error_type_of(message), **_about(record))
    return _rejected(error, record.get("rejected"))


def _as_raised(message: str) -> str:
    """Records are decoded outside the workflow, so a message from the decoder gets its released text only here."""
    return error_message("result-encoding", "{message}", message=message) if message == _INVALID_UTF8 else message


def _rejected(error: StepFailed, rejection: str | None) -> StepFailed:
    if rejection is not None:
        error._rejection = rejection
    return error


def rejection_of(error: BaseException | None) -> dict[str, str]:
    """Return the record field ``rejected`` if ``error`` is a `Reject` or the failure of a step that raised one."""
    # A TaskGroup wraps the failures of its tasks.
    first, *others = leaves_of(error) if isinstance(error, BaseExceptionGroup) else [error]
    if not all(map(rejection_of, others)):
        return {}
    if isinstance(first, Reject):
        return {"rejected": reason_text(getattr(first, "reason", first))}
    return {"rejected": first._rejection} if isinstance(first, StepFailed) and first._rejection is not None else {}


def _about(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the optional details of a failure."""
    return {name: record[name] for name in ("attempts", "detail", "data") if name in record}


def read_record(text: str) -> dict[str, Any]:
    """Parse a journal record. A result that is not UTF-8, which another program may write, becomes a failure."""
    record: dict[str, Any]
    if text.startswith('{"what":"step",') and MARK not in text:
        # Only agents write these records, and they have checked the result. The checks cost more than the parsing.
        try:
            record = codec.decode_own(text)
            return record
        except ValueError:
            pass
    try:
        record = decode_with_reference(text) if MARK in text else codec.decode_record(text)
    except InvalidPayload:
        if is_text(text):
            raise
        record = codec.decode_record(text.encode(errors="surrogateescape").decode(errors="replace"))
        if "result" in record:
            del record["result"]
            record["error"] = _INVALID_UTF8
            if record["what"] == "done":
                record |= {"what": "failed", "state": "failed"}
    return record


def update_signal(name: str) -> str:
    """The name of the signals that bring updates called ``name``."""
    return f"update {check_text(name, 'the name of an update')}"
