"""Watches for a transaction function's writes outside its marker's connection. The drivers report what they see."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

_COMMENT_OR_QUOTED = re.compile(r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*["]""", re.DOTALL)
#: A statement starts the text, follows a semicolon, or is inside or after a common table expression.
_WRITE = re.compile(
    r"(?:^|[;()])\s*(?:(?:INSERT|MERGE|REPLACE)\s+(?:INTO|OR)|DELETE\s+FROM|UPDATE\s[^;()]*?\bSET|TRUNCATE"
    r"|COPY\s[^;]*?\bFROM\s+STDIN)\b",
    re.IGNORECASE,
)


@dataclass(slots=True)
class WriteWatch:
    """Watches one call of a transaction function."""

    connection: object
    warn: Callable[[], None]
    #: Called if the function ends with changes that another session has not committed.
    report_unsaved: Callable[[], None]
    #: The ORM sessions that the function has used, and those that have flushed or dropped changes without a commit.
    sessions: set[Any] = field(default_factory=set)
    unsaved: set[Any] = field(default_factory=set)
    #: An asyncio task that the function starts keeps its context after the call.
    ended: bool = False


_watch: ContextVar[WriteWatch | None] = ContextVar("streammesh_write_watch", default=None)


@contextmanager
def watching(watch: WriteWatch | None) -> Iterator[None]:
    """Make ``watch`` current during the block."""
    token = _watch.set(watch)
    try:
        yield
    finally:
        _watch.reset(token)
        if watch is not None:
            watch.ended = True


def current_watch() -> WriteWatch | None:
    """Return the watch of the transaction function that is running."""
    watch = _watch.get()
    return None if watch is None or watch.ended else watch


def note_statement(connection: object, statement: object) -> None:
    """Warn if this statement is a write outside the running transaction function's connection."""
    if (watch := current_watch()) and connection is not watch.connection and is_write(str(statement)):
        watch.warn()


def is_write(statement: str) -> bool:
    """Return whether the SQL changes rows. Calls of stored functions count as reads."""
    return bool(_WRITE.search(_COMMENT_OR_QUOTED.sub(" ", statement)))
