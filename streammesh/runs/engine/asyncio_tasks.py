"""The asyncio tasks and futures of a workflow: their paths and hashes are the same in every process."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Coroutine
from typing import Any

__all__ = ["RunFuture", "RunTask", "Scope"]

_UNUSUAL = re.compile(r"[^A-Za-z0-9_.-]+")


class Scope:
    """The source of names for the commands and tasks of one task: its ``path``, the place in the tree of tasks where it
    was created ('' for the first), and how many commands of each name, and how many tasks, it has created so far."""

    __slots__ = ("children", "given", "last", "path")

    def __init__(self, path: str) -> None:
        self.path = path
        self.children = 0
        self.given: dict[str, int] = {}
        #: The path of its last command, or the place of the last signal that it has read.
        self.last = ""

    def next_path(self, name: str, kind: str = "") -> str:
        """The path of its next command called ``name``; with a ``kind``, such as 'signal/', a place that no command
        has."""
        name = name if name.isascii() and name.isidentifier() else _UNUSUAL.sub("-", name) or "command"
        name = kind + name
        number = self.given.get(name, 0)
        self.given[name] = number + 1
        self.last = f"{self.path}:{name}.{number}" if self.path else f"{name}.{number}"
        return self.last

    def peek_path(self, name: str) -> str:
        """Return the path that the next command called ``name`` would get, without taking it."""
        copy = Scope(self.path)
        copy.given = self.given.copy()
        return copy.next_path(name)


class RunTask(asyncio.Task[Any]):
    """A task of a workflow."""

    #: The task that awaited this one when it was cancelled: asyncio gives its cancellation to this one alone.
    cancelled_for: RunTask | None = None

    def __init__(
        self,
        work: Coroutine[Any, Any, Any],
        loop: asyncio.AbstractEventLoop,
        scope: Scope,
        number: int,
        name: str,
        context: Any,
    ) -> None:
        self.scope = scope
        self._number = number
        super().__init__(work, loop=loop, name=name, context=context)

    @property
    def unawaited(self) -> BaseException | None:
        """Its error, as long as nobody has asked for it."""
        return self._exception if self._log_traceback else None

    def cancel(self, msg: Any = None) -> bool:
        """As usual; but where it has failed already, asyncio would forget to report that."""
        awaited = self._fut_waiter  # type: ignore[attr-defined]
        if isinstance(awaited, RunTask) and not awaited.done():
            awaited.cancelled_for = self
        return not self.done() and super().cancel(msg)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class RunFuture(asyncio.Future[Any]):
    """A future with a number for a hash, like RunTask."""

    __slots__ = ("_number",)

    def __init__(self, loop: asyncio.AbstractEventLoop, number: int) -> None:
        self._number = number
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other
