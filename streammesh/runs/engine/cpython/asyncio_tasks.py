"""The tasks and futures of a workflow, whose paths and hashes are the same in every process."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any
from weakref import WeakSet

_UNUSUAL = re.compile(r"[^A-Za-z0-9_.-]+")
#: Tasks that `cancel_again` is about to cancel, or that ended before it could.
_deferred: WeakSet[asyncio.Task[Any]] = WeakSet()


class Scope:
    """Allocates the paths of one task's commands and child tasks. The main task's ``path`` is ''."""

    __slots__ = ("children", "given", "last", "path")

    def __init__(self, path: str) -> None:
        self.path = path
        self.children = 0
        self.given: dict[str, int] = {}
        #: The path of the last command, or of the last signal that was read.
        self.last = ""

    def next_path(self, name: str, kind: str = "") -> str:
        """Allocate the next path for ``name``. A ``kind``, such as 'signal/', keeps it apart from command paths."""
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

    #: The task whose cancellation asyncio forwarded to this task.
    cancelled_for: RunTask | None = None
    #: Whether an `asyncio.wait` ends with the first of this task and others, and whether a `gather` awaits it.
    is_raced = is_gathered = False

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
        #: `Task.get_context` needs Python 3.12.
        self.context: Context = copy_context() if context is None else context
        super().__init__(work, loop=loop, name=name, context=self.context)

    @property
    def error(self) -> BaseException | None:
        """The task's error. Reading it does not count as retrieving it."""
        return self._exception

    @property
    def unawaited(self) -> BaseException | None:
        """The task's error, until something retrieves it."""
        return self._exception if self._log_traceback else None

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the task, without making asyncio forget the unreported error of a task that has already failed."""
        awaited = self._fut_waiter  # type: ignore[attr-defined]
        if isinstance(awaited, RunTask) and not awaited.done():
            awaited.cancelled_for = self
        return not self.done() and super().cancel(msg)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class RunFuture(asyncio.Future[Any]):
    """A future with a deterministic hash."""

    __slots__ = ("_number",)

    def __init__(self, loop: asyncio.AbstractEventLoop, number: int) -> None:
        self._number = number
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


def cancel_again(task: asyncio.Task[Any], mark: Callable[[str], bool] | None = None) -> None:
    """Redeliver a deferred cancellation at the task's next ``await``, if it is still requested.

    Calling `Task.cancel` now would cancel the step after an `asyncio.timeout`, because before Python 3.13
    `Task.uncancel` does not withdraw an undelivered cancellation. With ``mark``, a task that ends first passes the
    cancellation back to the task that it came from.
    """

    def again() -> None:
        if not task.done():
            _deferred.discard(task)
            if task.cancelling():
                task.uncancel()
                task.cancel()
        elif mark is not None and not task.cancelled():
            outer: Any = getattr(task, "cancelled_for", None)
            if outer is not None and outer._fut_waiter is task and mark("cancel-passed-on"):
                cancel_again(outer, mark)

    _deferred.add(task)
    task.get_loop().call_soon(again)


async def take_cancellation(mark: Callable[[str], bool]) -> None:
    """Raise the current task's deferred cancellation. Call this before deferring another, or a loop could defer it
    forever.
    """
    task = asyncio.current_task()
    if task is not None and _is_cancelled_next(task) and mark("cancelled-first"):
        await task.get_loop().create_future()


def _is_cancelled_next(task: asyncio.Task[Any]) -> bool:
    return task in _deferred and bool(task.cancelling())


def missed_cancellation(task: asyncio.Task[Any]) -> bool:
    """Return whether a task ended before a deferred cancellation could reach it."""
    # From Python 3.13, TaskGroup defers a cancellation by setting `_must_cancel`.
    return task.done() and (_is_cancelled_next(task) or task._must_cancel)  # type: ignore[attr-defined]
