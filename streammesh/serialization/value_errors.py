"""Internal errors for values that fail validation and for types that cannot be deserialized."""

from __future__ import annotations

from enum import IntEnum
from typing import TypeVar

_Error = TypeVar("_Error", bound=BaseException)


class Quoted(IntEnum):
    """The exception from user code that a message quotes. The higher the value, the fewer people may see the text."""

    #: The message comes from a type check or from Pydantic's list of errors.
    NOTHING = 0
    #: A constructor raised `ValueError` or `AssertionError`, possibly by accident.
    VALUE_ERROR = 1
    OTHER_ERROR = 2


class ValueMismatch(Exception):
    """A value does not match its annotation.

    ``place`` is the path of the value, such as `lines[3].price`. ``raised`` is the exception from the user's
    constructor or validator, if there was one.
    """

    def __init__(self, text: str, raised: BaseException | None = None, *, quoted: Quoted = Quoted.NOTHING) -> None:
        super().__init__(text)
        self.raised = raised
        self.quoted = quoted
        if raised is not None:
            self.quoted = Quoted.VALUE_ERROR if isinstance(raised, ValueError | AssertionError) else Quoted.OTHER_ERROR
            # Chained exceptions often contain the value, and this traceback is logged. Frozen exceptions reject a plain
            # assignment.
            BaseException.__setattr__(raised, "__cause__", None)
        self.place = ""

    @property
    def private(self) -> bool:
        """Whether the text must be hidden even from a caller who is asked to correct an answer."""
        return self.quoted is Quoted.OTHER_ERROR

    def within(self, place: str) -> ValueMismatch:
        """Prepend ``place`` to the path and return this error."""
        self.place = place + self.place
        return self

    def for_caller(self, place: str = "") -> str:
        """Describe the error to a gateway's caller. ``place`` leads from the payload to the value that was built."""
        reason = "the value could not be validated" if self.quoted else self.args[0]
        return f"invalid input at ${place}{self.place:.200}: {reason!s:.1000}"

    def __str__(self) -> str:
        text = str(self.args[0])
        return f"{self.place.removeprefix('.')}: {text}" if self.place else text


def with_caller_text(error: _Error, text: str) -> _Error:
    """Attach the explanation of an invalid payload that a gateway may show to its caller, and return ``error``."""
    vars(error)["_caller_text"] = text
    return error


def caller_text(error: BaseException) -> str:
    """Return the text that `with_caller_text` attached, or ''."""
    return str(vars(error).get("_caller_text", ""))


class Unbuildable(Exception):
    """An annotation names a type that cannot be deserialized from JSON."""


def describe_fields(missing: str, unknown: str) -> str:
    """Return the part of an error message that lists an object's missing and unknown fields."""
    parts = []
    if missing:
        parts.append(f"is missing {missing}")
    if unknown:
        parts.append(f"has unknown fields: {unknown}")
    return " and ".join(parts)


def spelled_out(usage: str) -> str:
    """Turn a field list such as `text, n?` into `text, n (optional)`."""
    return usage.replace("?", " (optional)")
