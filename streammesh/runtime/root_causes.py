"""The root cause of a failure: the exception behind all steps, children and task groups that have passed it on."""

from __future__ import annotations

from typing import NamedTuple, TypeVar

from streammesh.errors import AuctionError, RunError, StepFailed, TaskError
from streammesh.runtime.task_control_exceptions import Reject
from streammesh.serialization import codec
from streammesh.wire.error_text import error_type_of, leaves_of

E = TypeVar("E", bound=TaskError | RunError | AuctionError)

_WRAPPERS = ("StepFailed", "ExceptionGroup", "BaseExceptionGroup")


class RootCause(NamedTuple):
    """The class name of a root cause, and the JSON of its data. Each is '' if there is none."""

    kind: str
    data: str = ""


def cause_of(error: BaseException) -> RootCause:
    """Return the root cause of an error. In an exception group, the first error counts."""
    first = next(leaves_of(error)) if isinstance(error, BaseExceptionGroup) else error
    if type(first) is StepFailed:
        return RootCause(first.cause_type, first._cause_json)
    return RootCause(type(first).__name__, first._cause_json if isinstance(first, Reject) else "")


def cause_type_in(text: str) -> str:
    """Return the root cause's class name for a failure that has only its text, or '' if the text does not prove it."""
    return "" if (name := error_type_of(text)) in _WRAPPERS else name


def with_cause(error: E, kind: str, data: str = "") -> E:
    """Set ``cause_type`` and ``cause_data`` from their stored form."""
    error.cause_type = kind
    if data:
        error.cause_data = codec.decode(data, what="data of a Reject")
        if isinstance(error, StepFailed):
            error._cause_json = data
    return error
