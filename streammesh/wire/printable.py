"""Makes text from others safe: no control character, bidi mark or newline of it reaches a terminal or a log.

Payloads, errors, ids and names of fields come from anybody who may write to the server. A terminal executes control
characters, and a newline would let a message forge a line of a log.
"""

from __future__ import annotations

import json
import logging
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Any

#: A line of an agent's log.
LINE = "%(asctime)s %(levelname)s %(message)s"
#: The most characters of one line of a traceback in a log, and of all of them.
LONGEST_LINE = 4096
LONGEST_TRACE = 65536


def clean(value: Any, *, lines: bool = False) -> str:
    """The text, with an escape for everything that is not printable;
    a newline becomes ⏎, or stays with ``lines``. '' for None."""
    text = value if isinstance(value, str) else "" if value is None else str(value)
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or (lines and c == "\n") else "⏎" if c == "\n" else repr(c)[1:-1] for c in text)


def json_text(value: Any, *, indent: int | None = None) -> str:
    """JSON, readable in any language;
    characters that are not printable become \\u escapes, so that it means the same when parsed."""
    text = json.dumps(value, ensure_ascii=False, indent=indent, default=str)
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else json.dumps(c)[1:-1] for c in text)


class OneLine(logging.Formatter):
    """Writes a record as one line. The lines of a traceback follow, each indented, so that none looks like a record."""

    def format(self, record: logging.LogRecord) -> str:
        # Another handler may have cached its own text of the traceback in the record:
        # it is ignored here, and kept for the others.
        theirs, record.exc_text = record.exc_text, None
        try:
            return super().format(record)
        finally:
            record.exc_text = theirs

    def formatMessage(self, record: logging.LogRecord) -> str:
        return clean(super().formatMessage(record))

    def formatException(
        self, ei: tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]
    ) -> str:
        try:
            text = super().formatException(ei)
        except BaseException as fault:
            # Python calls methods of the error and of its causes here.
            # The classes may be the user's, and the methods may raise.
            text = f"{object.__repr__(ei[1])}, whose traceback cannot be written ({type(fault).__qualname__})"
        return indented(text)

    def formatStack(self, stack_info: str) -> str:
        return indented(super().formatStack(stack_info))


def indented(text: str) -> str:
    """The lines of a traceback, safe to show, and indented, so that none looks like a record."""
    lines = "\n".join(f"  {line[:LONGEST_LINE]}" for line in text.split("\n"))
    return clean(lines[-LONGEST_TRACE:], lines=True)


class _Words(logging.Filter):
    """Turns each text that a record quotes into one line, for every formatter of the application."""

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple(map(_word, record.args))
        return True


def _word(said: object) -> object:
    if isinstance(said, str):
        return clean(said)
    if isinstance(said, BaseException):
        try:
            return clean(str(said))
        except BaseException:
            return type(said).__name__
    return said


#: By default `logging.config` disables every existing logger that it does not name.
#: Ours stay on; to silence one, set its level.
_ALWAYS_ON = property(lambda _: False, lambda _, value: None)


def _interrupted(fault: BaseException) -> bool:
    """Whether it may be a Ctrl-C, and not an error of the application's logging. Agents handle that signal in another
    way."""
    return (
        isinstance(fault, KeyboardInterrupt)
        and threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )


def _handled(handle: Callable[[logging.Logger, logging.LogRecord], None]) -> Callable[..., None]:
    """As `logging.Logger.handle`. A handler or filter of the application that raises anything, a SystemExit too, costs
    that line of the log, and not the work that writes it."""

    def handled(self: logging.Logger, record: logging.LogRecord) -> None:
        try:
            handle(self, record)
        except BaseException as fault:
            if _interrupted(fault):
                raise
            with suppress(BaseException):
                said = f"{record.levelname} {record.getMessage()} (the log could not take this: {type(fault).__name__})"
                sys.stderr.write(clean(said) + "\n")

    return handled


def _made(make: Callable[..., logging.LogRecord]) -> Callable[..., logging.LogRecord]:
    """As `logging.Logger.makeRecord`. Where the application's own factory of records raises, the record is a plain
    one."""

    def made(self: logging.Logger, *about: Any, **more: Any) -> logging.LogRecord:
        try:
            return make(self, *about, **more)
        except BaseException as fault:
            if _interrupted(fault):
                raise
            name, level, path, line, message, args, exc_info, *_ = about
            return logging.LogRecord(name, level, path, line, message, args, exc_info)

    return made


def logger(name: str) -> logging.Logger:
    """The logger of that name, with records that are one line each; a traceback may follow."""
    found = logging.getLogger(name)
    kind = type(found)
    if getattr(kind, "disabled", None) is not _ALWAYS_ON:
        ours = {"disabled": _ALWAYS_ON, "handle": _handled(kind.handle), "makeRecord": _made(kind.makeRecord)}
        found.__class__ = type(kind.__name__, (kind,), ours)
    if not any(isinstance(one, _Words) for one in found.filters):
        found.addFilter(_Words())
    return found


def to_stderr(level: str, form: str = LINE) -> None:
    """Send the log to stderr from ``level`` on; changes nothing where the application has configured logging."""
    handler = logging.StreamHandler()
    handler.setFormatter(OneLine(form, datefmt="%H:%M:%S"))
    root = logging.getLogger()
    if not is_set_up(root):
        root.addHandler(handler)
        root.setLevel(level)


def is_set_up(log: logging.Logger) -> bool:
    """Whether ``log``, or a logger above it, has a handler. Some libraries give the root a NullHandler: that counts
    only where somebody has set its level too."""
    if log.parent is None:
        return any(type(one) is not logging.NullHandler or log.level != logging.WARNING for one in log.handlers)
    return bool(log.handlers) or (log.propagate and is_set_up(log.parent))
