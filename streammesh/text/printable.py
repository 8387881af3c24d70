"""Escapes untrusted text, so that no control character, bidi mark or newline reaches a terminal or a log.

Payloads, errors, IDs and field names come from anyone who can write to Redis. Terminals execute control characters, and
a newline would let a message forge a log record.
"""

from __future__ import annotations

import json
import logging
import re
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from types import TracebackType
from typing import Any

from streammesh.text.log_fields import FIELDS, add_log_fields, add_message_fields

#: The format of an agent's log records.
LINE = "%(asctime)s %(levelname)s %(message)s"
#: Maximum characters of one traceback line, and of a whole traceback, in a log.
_MAX_LINE_CHARS = 4096
_MAX_TRACEBACK_CHARS = 65536
#: `str.isprintable` rejects these spaces, joiners, tags of a flag, and emoji that are newer than Python.
_NEEDED = (
    "[\xa0\u1680\u180e\u2000-\u200d\u202f\u205f\u2060\u3000]|🏴[\U000e0030-\U000e007a]{3,6}\U000e007f|[🀀-\U0001faff]"
)
_SUSPECT = re.compile(rf"({_NEEDED})|[^ -~\w]")


def clean(value: Any, *, lines: bool = False) -> str:
    """Escape unprintable characters. A newline becomes ⏎ unless ``lines`` is true, and None becomes ''."""
    text = value if isinstance(value, str) else "" if value is None else str(value)
    if text.isprintable():
        return text
    return _escaped(text, lambda c: repr(c)[1:-1] if c != "\n" else c if lines else "⏎")


def json_text(value: Any, *, indent: int | None = None) -> str:
    """Return JSON that keeps non-ASCII text readable and uses Unicode escapes only for unprintable characters."""
    text = json.dumps(value, ensure_ascii=False, indent=indent, default=str)
    if text.isprintable():
        return text
    return _escaped(text, lambda c: c if c == "\n" else json.dumps(c)[1:-1])


def _escaped(text: str, escape: Callable[[str], str]) -> str:
    return _SUSPECT.sub(lambda found: found[0] if found[1] or found[0].isprintable() else escape(found[0]), text)


def pasteable(command: str) -> str:
    """Rewrite a `shlex.join` command so that it survives display and copying. Return '' if no shell can express it."""
    if re.search("[\0\ud800-\udfff]", command):
        return ""
    octal = {c: "".join(f"\\{byte:03o}" for byte in c.encode()) for c in command if not c.isprintable() and c != "\n"}
    return "".join(f"'\"$(printf '{octal[c]}')\"'" if c in octal else c for c in command)


class OneLine(logging.Formatter):
    """Formats a record as one line. Traceback lines are indented, so that they cannot be mistaken for records."""

    def format(self, record: logging.LogRecord) -> str:
        # Another handler may have cached its own traceback text in the record. Ignore it, and restore it afterwards.
        cached, record.exc_text = record.exc_text, None
        try:
            return super().format(record)
        finally:
            record.exc_text = cached

    def formatMessage(self, record: logging.LogRecord) -> str:
        return clean(super().formatMessage(record))

    def formatException(
        self, ei: tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]
    ) -> str:
        try:
            text = super().formatException(ei)
        except Exception as error:
            # For example, a `__getattr__` that raises KeyError for `__notes__`.
            text = f"{type(ei[1]).__name__}: formatting its traceback raised {type(error).__name__}"
        return indented(text)

    def formatStack(self, stack_info: str) -> str:
        return indented(super().formatStack(stack_info))


class JsonLines(OneLine):
    """Formats a record as one JSON object. ``defaults`` are used for the fields that a record lacks."""

    def __init__(self, **defaults: str) -> None:
        super().__init__()
        self._defaults = defaults

    def format(self, record: logging.LogRecord) -> str:
        add_log_fields(record)
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
            **self._defaults,
            **{name: getattr(record, name) for name in FIELDS if hasattr(record, name)},
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            line["stack"] = self.formatStack(record.stack_info)
        for name, value in vars(record).items():
            if name not in _RECORD_ATTRIBUTES:
                line.setdefault(name, value)
        try:
            return json_text(line)
        except (TypeError, ValueError):
            # A value from `extra=` is circular, or has keys that JSON does not allow.
            return json_text({name: str(value) for name, value in line.items()})


_RECORD_ATTRIBUTES = frozenset((*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "message", "asctime"))


def log_formatter(form: str, as_json: bool, **defaults: str) -> logging.Formatter:
    """Return a `JsonLines` formatter with ``defaults``, or a text formatter for ``form``."""
    if as_json:
        return JsonLines(**defaults)
    return OneLine(form, datefmt="%H:%M:%S")


def indented(text: str) -> str:
    """Escape, truncate and indent a traceback."""
    lines = "\n".join(f"  {line[:_MAX_LINE_CHARS]}" for line in text.split("\n"))
    return clean(lines[-_MAX_TRACEBACK_CHARS:], lines=True)


class _EscapeArguments(logging.Filter):
    """Escapes the arguments of each record and adds its fields, whichever formatter the application uses."""

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple(map(_escape_argument, record.args))
            add_message_fields(record)
        return True


def _escape_argument(arg: object) -> object:
    if isinstance(arg, str):
        return clean(arg)
    if isinstance(arg, BaseException):
        try:
            return clean(str(arg))
        except BaseException:
            return type(arg).__name__
    return arg


#: By default, `logging.config` disables every existing logger that it does not name. These loggers stay enabled. To
#: silence one, set its level.
_ALWAYS_ON = property(lambda _: False, lambda _, value: None)


def _is_ctrl_c(error: BaseException) -> bool:
    """Return whether ``error`` may be a real Ctrl-C. Agents install their own SIGINT handler."""
    return (
        isinstance(error, KeyboardInterrupt)
        and threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )


def _guard_handle(handle: Callable[[logging.Logger, logging.LogRecord], None]) -> Callable[..., None]:
    """Wrap `Logger.handle`, so that a log handler or filter that raises loses the record but not the task."""

    def safe_handle(self: logging.Logger, record: logging.LogRecord) -> None:
        try:
            handle(self, record)
        except BaseException as error:
            if _is_ctrl_c(error):
                raise
            with suppress(BaseException):
                line = f"{record.levelname} {record.getMessage()} (logging failed with {type(error).__name__})"
                sys.stderr.write(clean(line) + "\n")

    return safe_handle


def _guard_make_record(make: Callable[..., logging.LogRecord]) -> Callable[..., logging.LogRecord]:
    """Wrap `Logger.makeRecord`, so that it falls back to a plain record if a custom record factory raises."""

    def safe_make(self: logging.Logger, *fields: Any, **kwargs: Any) -> logging.LogRecord:
        try:
            return make(self, *fields, **kwargs)
        except BaseException as error:
            if _is_ctrl_c(error):
                raise
            name, level, path, line, message, args, exc_info, *_ = fields
            return logging.LogRecord(name, level, path, line, message, args, exc_info)

    return safe_make


def logger(name: str) -> logging.Logger:
    """Return the named logger, set up to escape its arguments and to survive `logging.config` and failing handlers."""
    found = logging.getLogger(name)
    kind = type(found)
    if getattr(kind, "disabled", None) is not _ALWAYS_ON:
        overrides = {
            "disabled": _ALWAYS_ON,
            "handle": _guard_handle(kind.handle),
            "makeRecord": _guard_make_record(kind.makeRecord),
        }
        found.__class__ = type(kind.__name__, (kind,), overrides)
    if not any(isinstance(log_filter, _EscapeArguments) for log_filter in found.filters):
        found.addFilter(_EscapeArguments())
    return found


def to_stderr(level: str, form: str = LINE, *, as_json: bool = False) -> None:
    """Log to stderr at ``level`` and above, unless the application has configured logging."""
    handler = logging.StreamHandler()
    handler.setFormatter(log_formatter(form, as_json))
    root = logging.getLogger()
    if not is_set_up(root):
        root.addHandler(handler)
        root.setLevel(level)


def is_set_up(log: logging.Logger) -> bool:
    """Return whether ``log`` or an ancestor has a handler.

    Some libraries add a NullHandler to the root logger. It counts only if the root level was changed too.
    """
    if log.parent is None:
        return any(type(handler) is not logging.NullHandler or log.level != logging.WARNING for handler in log.handlers)
    return bool(log.handlers) or (log.propagate and is_set_up(log.parent))
