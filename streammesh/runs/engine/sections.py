"""Sections (`Run.section`): blocks of workflow code whose paths do not depend on asyncio task numbers."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from streammesh.errors import ConfigError
from streammesh.runs.engine.journal_records import Record

#: Excludes the paths of tasks, such as '0.1' and 'c2', so that the two kinds of path cannot collide.
_NAME = re.compile(r"(?!c[\d.]*\Z)[A-Za-z_][A-Za-z0-9_.-]{0,63}")


class Section(NamedTuple):
    """The options of the innermost open section."""

    name: str
    inline_threads: bool
    #: The digest of the value on which its library steps depend.
    depends_on: Record | None
    #: See `Edit.chain`. A section shares it with an outer one of the same name.
    chain: set[str]


#: Tasks inherit the section in which they are created. Steps do not, because of the variable's prefix.
current_section: ContextVar[Section | None] = ContextVar("streammesh_section", default=None)


@contextmanager
def open_section(name: Any, inline_threads: bool, depends_on: Record | None = None) -> Iterator[None]:
    """Make ``name`` the current section. Raises ConfigError for an invalid name."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ConfigError(
            f"invalid section name {name!r:.80}: use 1 to 64 characters of A-Z a-z 0-9 . _ - and start with a letter "
            "or an underscore; 'c' followed only by digits and dots is reserved"
        )
    outer = current_section.get()
    if depends_on is None and outer is not None:
        depends_on = outer.depends_on
    chain = outer.chain if outer and outer.name == name else set()
    token = current_section.set(Section(name, inline_threads, depends_on, chain))
    try:
        yield
    finally:
        # The coroutines of a parked run may be closed in another context, which never had the value.
        with suppress(ValueError):
            current_section.reset(token)
