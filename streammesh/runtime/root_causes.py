"""The root cause of a failure: the exception behind all steps, children and task groups that have passed it on."""

from __future__ import annotations

import re
from typing import NamedTuple, TypeVar

from streammesh.errors import AuctionError, RunError, RunFailed, StepFailed, TaskError, UpdateFailed
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text, error_type_of, leaves_of, reason_text

E = TypeVar("E", bound=TaskError | RunError | AuctionError)

_WRAPPERS = ("StepFailed", "ExceptionGroup", "BaseExceptionGroup")
#: Finds the first member in the `error_text` of an exception group.
_FIRST_MEMBER = re.compile(r"(?:Base)?ExceptionGroup: .*? sub-exceptions?\): ([^;]*)", re.DOTALL)


class RootCause(NamedTuple):
    """The class name of a root cause, and the JSON of its data. Each is '' if there is none."""

    kind: str
    data: str = ""


def cause_of(error: BaseException) -> RootCause:
    """Return the root cause of an error. In an exception group, the first error counts."""
    first = next(leaves_of(error)) if isinstance(error, BaseExceptionGroup) else error
    if type(first) is StepFailed:
        return RootCause(first.cause_type, first._cause_json)
    if isinstance(first, TaskError | RunFailed | UpdateFailed | AuctionError) and first.cause_type:
        # A step has called the client.
        data = "" if first.cause_data is None else codec.encode(first.cause_data).decode()
        return RootCause(first.cause_type, data)
    return RootCause(type(first).__name__, first._cause_json if isinstance(first, Reject) else "")


class ErrorRecord(NamedTuple):
    """The fields with which the record of a rejected task or of an update describes its error."""

    error: str
    #: The exception's class name, or '' for a plain `Reject`.
    reason: str = ""
    cause_type: str = ""
    cause_data: str = ""


def error_record(error: BaseException) -> ErrorRecord:
    """Describe the exception of a handler."""
    if not isinstance(error, Reject):
        return ErrorRecord(text := error_text(error), error_type_of(text), *cause_of(error))
    # A subclass may not have called its `__init__`.
    text = reason_text(getattr(error, "reason", error))
    return ErrorRecord(text, "" if type(error) is Reject else type(error).__name__, *cause_of(error))


def cause_type_in(text: str) -> str:
    """Return the root cause's class name for a failure that has only its text, or '' if the text does not prove it."""
    group = _FIRST_MEMBER.match(text)
    return "" if (name := error_type_of(group[1] if group else text)) in _WRAPPERS else name


def with_cause(error: E, kind: str, data: str = "") -> E:
    """Set ``cause_type`` and ``cause_data`` from their stored form."""
    error.cause_type = kind
    if data:
        error.cause_data = codec.decode(data, what="data of a Reject")
        if isinstance(error, StepFailed):
            error._cause_json = data
    return error
