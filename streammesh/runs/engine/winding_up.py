"""Sagas and async generators that are open when a workflow ends: the run ends when they are undone and closed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Protocol, cast

from streammesh.runs.engine.async_generators import AsyncGenerators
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
    """Cancel the tasks that the workflow has left behind, the newest first, except those that undo a saga or close a
    generator."""
    kept = [*loop.generators.closing, *(saga.undoing for saga in sagas if saga.undoing is not None)]
    paths = [cast(RunTask, task).scope.path for task in kept]
    for task in reversed(loop.unfinished()):
        path = task.scope.path if isinstance(task, RunTask) else ""
        if not any(f"{path}.".startswith(f"{one}.") for one in paths):
            task.cancel()


def wind_up(loop: RunLoop, sagas: Sequence[Undoing], cancelled: bool, cancelling: Callable[[], object]) -> None:
    """End what the workflow has left behind, so that every saga is undone and every generator closed, the newest first.

    Its tasks are cancelled where the run has to wait for that, unless they were ``cancelled``; ``cancelling`` is called
    before.
    """
    generators = loop.generators
    while True:
        if not cancelled and (sagas or generators.closing):
            cancelled = True
            cancelling()
            loop.drive(partial(cancel_rest, loop, sagas))
        left = [] if unfinished(sagas) or generators.closing else generators.left(by_all=bool(sagas))
        if not left:
            return
        loop.drive(partial(_close, generators, left))


def _close(generators: AsyncGenerators, left: list[Any]) -> None:
    for one in left:
        generators.close(one)


def unfinished(sagas: Iterable[Undoing]) -> bool:
    """Whether the run has to wait for a saga: for the task that owns its block, or for undos that came later."""
    return any(task is not None and not task.done() for saga in sagas for task in (saga.task, saga.undoing))
