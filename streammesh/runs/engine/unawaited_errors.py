"""Reports the errors of a workflow's tasks, futures and callbacks that nothing awaits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from streammesh.runs.engine.effects import asked_again

__all__ = ["Report", "Reporter"]

#: Gets a text, the exception, and how often the run has begun anew.
Report = Callable[[str, BaseException | None, int], None]


@dataclass(slots=True)
class Reporter:
    """The exception handler of a run's loop, for one state of the execution: ``report`` is None while nothing is to
    be reported, ``again`` says that the run goes on as new. It does not refer to the execution, which it may outlive.
    """

    report: Report | None
    generation: int
    again: bool

    def __call__(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.report is not None and not (self.again and asked_again(error)):
            task = context.get("task") or context.get("future")
            name = f" [{task.get_name()}]" if isinstance(task, asyncio.Task) else ""
            self.report(f"{context.get('message', 'an error')}{name}", error, self.generation)
