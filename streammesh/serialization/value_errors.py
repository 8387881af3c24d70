"""Internal errors for values that fail validation and for types that cannot be deserialized."""

from __future__ import annotations

from typing import TypeVar

from streammesh.wire.rewording import error_message

_Error = TypeVar("_Error", bound=BaseException)


class ValueMismatch(Exception):
    """A value does not match its annotation.

    ``place`` is the path of the value, such as `lines[3].price`. ``raised`` is the exception from the user's
    constructor or validator, if there was one. ``private`` means that the text quotes an unexpected exception,
    which a gateway's caller must not see.
    """

    def __init__(self, text: str, raised: BaseException | None = None, *, private: bool = False) -> None:
        super().__init__(text)
        self.raised = raised
        self.private = private or not isinstance(raised, ValueError | AssertionError | None)
        if raised is not None:
            # Chained exceptions often contain the value, and this traceback is logged. Frozen exceptions reject a plain
            # assignment.
            BaseException.__setattr__(raised, "__cause__", None)
        self.place = ""

    def within(self, place: str) -> ValueMismatch:
        """Prepend ``place`` to the path and return this error."""
        self.place = place + self.place
        return self

    def for_caller(self, place: str = "") -> str:
        """Describe the error to a gateway's caller. ``place`` leads from the payload to the value that was built."""
        reason = "the value could not be validated" if self.private else self.args[0]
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
        parts.append(error_message("fields-missing", "is missing {missing}", missing=missing))
    if unknown:
        parts.append(error_message("fields-unknown", "has unknown fields: {unknown}", unknown=unknown))
    return " and ".join(parts)


def spelled_out(usage: str) -> str:
    """Turn a field list such as `text, n?` into `text, n (optional)`."""
    return usage.replace("?", " (optional)")
