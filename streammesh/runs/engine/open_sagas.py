"""Sagas that are open when a workflow ends, in other tasks than its own or in async generators: the run ends when they
are undone."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Protocol, cast

from streammesh.runs.engine.asyncio_tasks import RunTask
from streammesh.runs.engine.event_loop import RunLoop

__all__ = [
    "Undoing",
    "unfinished",
    "wind_up",
]


class Undoing(Protocol):
    """A saga: the task that owns its block, and the task that undoes it, once that has begun."""

    task: asyncio.Task[Any] | None
    undoing: asyncio.Task[Any] | None
    #: The error for which it is being undone.
    cause: BaseException | None

    def encloses(self, path: str) -> bool: ...

    def await_end(self, end: asyncio.Future[Any]) -> None: ...


def cancel_rest(loop: RunLoop, sagas: Sequence[Undoing]) -> None:
    """Cancel the tasks that the workflow has left behind, the newest first, except those that undo a saga."""
    undoing = [cast(RunTask, saga.undoing).scope.path for saga in sagas if saga.undoing is not None]
    for task in reversed(loop.unfinished()):
        path = task.scope.path if isinstance(task, RunTask) else ""
        if not any(f"{path}.".startswith(f"{one}.") for one in undoing):
            task.cancel()


def wind_up(loop: RunLoop, sagas: Sequence[Undoing], first: bool) -> None:
    """End what the workflow has left behind, so that every saga is undone: its tasks at the ``first`` call, and its
    async generators when their blocks are nobody else's, the newest first."""
    if first:
        loop.drive(partial(cancel_rest, loop, sagas))
    if not unfinished(sagas):
        loop.drive(loop.close_generators)


def unfinished(sagas: Iterable[Undoing]) -> bool:
    """Whether the run has to wait for a saga: for the task that owns its block, or for undos that came later."""
    return any(task is not None and not task.done() for saga in sagas for task in (saga.task, saga.undoing))
