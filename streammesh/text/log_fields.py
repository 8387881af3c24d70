"""The fields that identify a log record's agent, task, run and attempt."""

from __future__ import annotations

import logging
import re
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

FIELDS = ("agent", "task", "capability", "run", "workflow", "step", "attempt")
#: The fields of the work that the current code belongs to.
current_fields: ContextVar[dict[str, Any] | None] = ContextVar("streammesh_log_fields", default=None)

_PLACEHOLDER = re.compile(r"%%|(?:\b(\w+)=)?%")


def add_log_fields(record: logging.LogRecord) -> bool:
    """A logging filter that adds the current work's identifiers to a record: ``handler.addFilter(add_log_fields)``.

    The attributes are ``agent``, ``task``, ``capability``, ``run``, ``workflow``, ``step`` and ``attempt``. Those that
    do not apply are left unset, and existing attributes are kept. Records of streammesh's own loggers need no filter.
    """
    for name, value in (current_fields.get() or {}).items():
        vars(record).setdefault(name, value)
    return True


def add_message_fields(record: logging.LogRecord) -> None:
    """Add the fields of one of streammesh's own records, whose messages name their subject as in ``task=%s``."""
    args = record.args
    positions = _field_positions(record.msg) if isinstance(record.msg, str) and isinstance(args, tuple) else ()
    named = {name: args[index] for name, index in positions if isinstance(args, tuple) and index < len(args)}
    vars(record).update(named)
    # A background task inherits the context of the work that started it, but may log about other work.
    current = current_fields.get() or {}
    subjects = named.keys() & {"task", "run"}
    if subjects and all(current.get(name) == named[name] for name in subjects):
        add_log_fields(record)


@lru_cache(maxsize=512)
def _field_positions(template: str) -> tuple[tuple[str, int], ...]:
    names = [match[1] for match in _PLACEHOLDER.finditer(template) if match[0] != "%%"]
    return tuple((name, index) for index, name in enumerate(names) if name in FIELDS)
