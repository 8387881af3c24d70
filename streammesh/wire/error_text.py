"""Formats exceptions for storage, replies and logs."""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterator
from concurrent.futures import Future
from enum import Enum
from types import TracebackType
from typing import Any

from streammesh.wire.text_checks import LONGEST_ERROR, truncated, utf8_safe

#: Maximum characters for one member of an exception group, or for one note.
_MAX_PART_CHARS = 600
#: Maximum characters of a stored traceback.
_MAX_TRACEBACK_CHARS = 16384
#: How many group members and notes are shown.
MAX_PARTS_SHOWN = 5
#: An exception with more group members and causes than this gets a simplified traceback.
_MAX_LINKED_ERRORS = 2000
#: Open runs may have passed this text to a step, so do not reword it.
_UNPRINTABLE = "its text cannot be told"

#: Matches the class name, in any alphabet, at the start of an `error_text`.
_CLASS_NAME = re.compile(r"([^\W\d]\w*)(?::| \(note: |\Z)")


def message_of(error: BaseException) -> str:
    """Return the truncated message of an exception. Never raises, even if its ``__str__`` does."""
    try:
        return truncated(str(error))
    except BaseException:
        return _UNPRINTABLE


def error_text(error: BaseException) -> str:
    """Return the class name, message, notes and group members of an exception. Never raises."""
    try:
        text = _describe(error)
        if isinstance(error, BaseExceptionGroup):
            inner = list(leaves_of(error))
            parts = [truncated(_describe(member), _MAX_PART_CHARS) for member in inner[:MAX_PARTS_SHOWN]]
            parts += [f"and {len(inner) - MAX_PARTS_SHOWN} more"] if len(inner) > MAX_PARTS_SHOWN else []
            text = f"{truncated(text, _MAX_PART_CHARS)}: {'; '.join(parts)}"
        return truncated(text)
    except BaseException:
        return f"{type(error).__name__}: {_UNPRINTABLE}"


class AgentErrors(Exception):
    """The cause of a failed collection or vote. A message or a note would change the arguments that open runs pass."""


def failure_text(error: BaseException) -> str:
    """Return `error_text` for the end of a run, followed by any `AgentErrors`. Never raises."""
    try:
        leaves = leaves_of(error) if isinstance(error, BaseExceptionGroup) else [error]
        cause = next((f"; {leaf.__cause__}" for leaf in leaves if type(leaf.__cause__) is AgentErrors), "")
    except BaseException:
        cause = ""
    return truncated(error_text(error) + cause)


def _describe(error: BaseException) -> str:
    text = message_of(error)
    attempt = vars(error).get("last_attempt")
    if isinstance(attempt, Future) and isinstance(inner := attempt.exception(0), BaseException):
        # The message of tenacity's RetryError is only the repr of a future.
        text = f"the last attempt ended with {_describe(inner)}"
    text = f"{type(error).__name__}: {text}" if text else type(error).__name__
    notes = vars(error).get("__notes__", ())
    if isinstance(notes, list | tuple) and notes:
        text = truncated(text, LONGEST_ERROR // 2)
        text += "".join(
            f" (note: {truncated(note, _MAX_PART_CHARS)})" for note in notes[:MAX_PARTS_SHOWN] if isinstance(note, str)
        )
    return text


def leaves_of(group: BaseExceptionGroup[Any]) -> Iterator[BaseException]:
    """Yield the non-group exceptions of a group in order, visiting each nested group once.

    This is iterative, because groups may be nested deeper than the recursion limit.
    """
    pending: list[BaseException] = [group]
    seen = set[int]()
    while pending:
        current = pending.pop()
        if not isinstance(current, BaseExceptionGroup):
            yield current
        elif id(current) not in seen:
            seen.add(id(current))
            pending += reversed(current.exceptions)


def _check_extent(error: BaseException) -> None:
    """Raise ValueError if ``error`` links to too many exceptions to format.

    Python formats a group once per path that leads to it. That can be millions of times if each node of a graph raises
    the errors of its predecessors.
    """
    pending, causes = [error], set[int]()
    for _ in range(_MAX_LINKED_ERRORS):
        if not pending:
            return
        current = pending.pop()
        pending += current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        for cause in (current.__cause__, current.__context__):
            if cause is not None and id(cause) not in causes:
                causes.add(id(cause))
                pending.append(cause)
    raise ValueError(f"cannot format the traceback, because the error links to {_MAX_LINKED_ERRORS} or more exceptions")


def traceback_text(error: BaseException, longest_line: int = LONGEST_ERROR) -> str:
    """Return the traceback of an exception and its causes, truncated to its last _MAX_TRACEBACK_CHARS characters."""
    try:
        _check_extent(error)
        lines = traceback.format_exception(error)
    except BaseException:
        # Formatting reads source code through the module's loader, which may raise, as for templates.
        lines = [*_frame_lines(error.__traceback__), error_text(error)]
    # Truncate each line, so that a long message does not push out the file names and line numbers.
    return utf8_safe("".join(truncated(line, longest_line) for line in lines)[-_MAX_TRACEBACK_CHARS:])


def _frame_lines(tb: TracebackType | None) -> Iterator[str]:
    """Yield traceback lines without source code."""
    for frame, line in traceback.walk_tb(tb):
        yield f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'


def exc_info(error: BaseException | None) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    """Return ``error`` as a logging ``exc_info`` tuple that any formatter can handle.

    If its traceback cannot be formatted, a RuntimeError with the same text takes its place.
    """
    if error is None:
        return None
    tb = error.__traceback__
    try:
        _check_extent(error)
        for _ in traceback.TracebackException(type(error), error, tb, lookup_lines=False).format_exception_only():
            pass
    except BaseException:
        error = RuntimeError(error_text(error))
    try:
        traceback.format_tb(tb)
    except BaseException:
        # A module's loader may raise when asked for source code.
        error, tb = RuntimeError("".join([error_text(error), "\n", *_frame_lines(tb)])), None
    return type(error), error, tb


def reason_text(reason: object, otherwise: str = "no reason was given") -> str:
    """Convert a reason of any type to a truncated string."""
    if isinstance(reason, BaseException):
        return error_text(reason)
    try:
        reason = reason.value if isinstance(reason, Enum) and isinstance(reason, str) else reason
        return truncated(otherwise if reason is None else str(reason))
    except BaseException:
        return otherwise


def error_type_of(text: str) -> str:
    """Return the class name at the start of an `error_text`, or '' if there is none."""
    found = _CLASS_NAME.match(text)
    return found[1] if found else ""
