"""Errors as text, in the form in which they are sent and kept."""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from enum import Enum
from types import TracebackType
from typing import Any

from streammesh.wire.text_checks import LONGEST_ERROR, truncated, utf8_safe

#: The most characters of one error in a group, and of one note.
LONGEST_PART = 600
#: The most characters of a traceback that are kept.
LONGEST_DETAIL = 16384
#: The most errors of a group, and notes of an error, that the text shows.
TOLD = 5
#: The most errors in groups and causes of which a traceback is made.
WALKED = 2000

#: The name of a class, also where its metaclass overrides ``__name__``.
_name: Callable[[type], str] = type.__dict__["__name__"].__get__
#: The traceback of an error, also where its class overrides ``__traceback__``.
traceback_of: Callable[[BaseException], Any] = BaseException.__dict__["__traceback__"].__get__
#: A class name at the start of a text by `error_text`, in any alphabet; its text, its notes or nothing follows.
_KIND = re.compile(r"([^\W\d]\w*)(?::| \(note: |\Z)")


def message_of(error: BaseException) -> str:
    """The text of an error, '' where it has none. Raises nothing, even if the error's `str` does."""
    try:
        return truncated(str(error))
    except BaseException:
        return "its text cannot be told"


def error_text(error: BaseException) -> str:
    """The class and text of an error, with its notes, and the errors in a group.
    Raises nothing, even if the error's `str` does."""
    try:
        text = _told(error)
        if isinstance(error, BaseExceptionGroup):
            inner = list(leaves_of(error))
            parts = [truncated(_told(one), LONGEST_PART) for one in inner[:TOLD]]
            parts += [f"and {len(inner) - TOLD} more"] if len(inner) > TOLD else []
            text = f"{truncated(text, LONGEST_PART)}: {'; '.join(parts)}"
        return truncated(text)
    except BaseException:
        return f"{_name(type(error))}: its text cannot be told"


def _told(error: BaseException) -> str:
    text = message_of(error)
    attempt = getattr(error, "last_attempt", None)
    if isinstance(attempt, Future) and isinstance(inner := attempt.exception(0), BaseException):
        # tenacity's RetryError: its own text is an address of the attempt.
        text = f"the last attempt ended with {_told(inner)}"
    text = f"{_name(type(error))}: {text}" if text else _name(type(error))
    notes = getattr(error, "__notes__", ())
    if isinstance(notes, list | tuple) and notes:
        text = truncated(text, LONGEST_ERROR // 2)
        text += "".join(f" (note: {truncated(note, LONGEST_PART)})" for note in notes[:TOLD] if isinstance(note, str))
    return text


def leaves_of(group: BaseExceptionGroup[Any]) -> Iterator[BaseException]:
    """The errors in a group and in the groups in it, in their order; a group that several others hold counts once.
    Not recursive: groups may be nested to any depth."""
    waiting: list[BaseException] = [group]
    seen = set[int]()
    while waiting:
        one = waiting.pop()
        if not isinstance(one, BaseExceptionGroup):
            yield one
        elif id(one) not in seen:
            seen.add(id(one))
            waiting += reversed(one.exceptions)


def _check_extent(error: BaseException) -> None:
    """Raises ValueError for an error with more than WALKED others in it. Python formats a group once for each way
    that leads to it: millions of times, where each node of a graph raises the errors of those before it."""
    waiting, causes = [error], set[int]()
    for _ in range(WALKED):
        if not waiting:
            return
        one = waiting.pop()
        waiting += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
        for cause in (one.__cause__, one.__context__):
            if cause is not None and id(cause) not in causes:
                causes.add(id(cause))
                waiting.append(cause)
    raise ValueError("too many errors for a traceback")


def traceback_text(error: BaseException, longest_line: int = LONGEST_ERROR) -> str:
    """The traceback of an error, with those of its causes;
    only the end of it, where it is longer than LONGEST_DETAIL."""
    try:
        _check_extent(error)
        lines = traceback.format_exception(error)
    except BaseException:
        # Python calls methods of the error and of its causes here, such as `__bool__`, and the loader of the module for
        # its source. They may raise.
        lines = [*_places(traceback_of(error)), error_text(error)]
    # Each line is cut, so that a long error text does not push out file and line.
    return utf8_safe("".join(truncated(line, longest_line) for line in lines)[-LONGEST_DETAIL:])


def _places(came: TracebackType | None) -> Iterator[str]:
    """The lines of a traceback without any source."""
    for frame, line in traceback.walk_tb(came):
        yield f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'


def exc_info(error: BaseException | None) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    """``error`` for the log, as ``exc_info``. Where its traceback cannot be formatted, for example because its
    `__bool__` raises, another error with the same text takes its place: the log may use any formatter.
    """
    if error is None:
        return None
    came: TracebackType | None = traceback_of(error)
    try:
        _check_extent(error)
        for _ in traceback.TracebackException(type(error), error, came, lookup_lines=False).format_exception_only():
            pass
    except BaseException:
        error = RuntimeError(error_text(error))
    try:
        traceback.format_tb(came)
    except BaseException:
        # The loader of a module may raise where its source is read.
        error, came = RuntimeError("".join([error_text(error), "\n", *_places(came)])), None
    return type(error), error, came


def reason_text(reason: object, otherwise: str = "no reason was given") -> str:
    """A reason as text, from a value of any type."""
    if isinstance(reason, BaseException):
        return error_text(reason)
    try:
        reason = reason.value if isinstance(reason, Enum) and isinstance(reason, str) else reason
        return truncated(otherwise if reason is None else str(reason))
    except BaseException:
        return otherwise


def error_type_of(text: str) -> str:
    """The class name at the start of a text by `error_text`; '' where the text does not begin with one."""
    found = _KIND.match(text)
    return found[1] if found else ""
