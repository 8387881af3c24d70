"""Links exceptions to the steps that caused them, so that a retry knows which steps to run again."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable
from functools import partial
from typing import TypedDict, cast

from streammesh.errors import StepFailed, TaskCancelled, TaskExpired
from streammesh.runs.engine.cpython.asyncio_tasks import RunTask
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.saga_blocks import CompensatedBlock

_BLAMED = "_streammesh_blamed"


def blame(error: BaseException, paths: Iterable[str]) -> None:
    """Note that the commands at ``paths`` caused ``error``."""
    vars(error)[_BLAMED] = [*paths]


def failed_steps(error: BaseException | None, *, only_blamed: bool = False) -> list[str]:
    """Return the paths of the commands that led to ``error``, or only those that `blame` has named."""
    paths: list[str] = []
    seen, errors = set(), [error]
    while errors:
        if (error := errors.pop()) is None or id(error) in seen:
            continue
        seen.add(id(error))
        # The context of these errors is an earlier failure, which the workflow handled by running the step.
        if blamed := vars(error).get(_BLAMED):
            paths += blamed
        elif isinstance(error, StepFailed | TaskCancelled | TaskExpired):
            paths += [] if only_blamed else [str(getattr(error, "path" if isinstance(error, StepFailed) else "id", ""))]
        else:
            errors += [error.__cause__, error.__context__]
            errors += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return paths


class Ending(TypedDict, total=False):
    """The field ``ending`` of a run's record: what a retry needs and the journal lacks. It exists since 0.4."""

    #: The paths of the failures that led to the run's error, and of the results and timers that were blamed for it.
    steps: list[str]
    blamed: list[str]
    #: The paths of the failures that ended their task, and of those whose error handler had not finished.
    raised: list[str]
    handling: list[str]
    compensated: bool
    interrupted: list[Record]
    #: Since 0.5, for a preview of a fork: the results of `compensated_blocks`, and whether `Run.uuid` was called.
    blocks: list[CompensatedBlock]
    standing: list[str]
    uuid: bool
    #: For the callers of a gateway: why the input is invalid, or the reason of a `Reject`.
    invalid: str
    rejected: str


class ErrorHandlers:
    """Tracks the commands that a workflow issues in ``except`` and ``finally`` blocks.

    Such a command is a fallback if its task continues, and cleanup if the task raises the failure again. The journal
    cannot show the difference, because `asyncio.gather` raises only the first failure of its tasks.
    """

    def __init__(self) -> None:
        #: By the path of a failure: the unfinished task that handles it.
        self.unfinished: dict[str, int] = {}
        #: The failures that ended the task that had handled them.
        self.raised: set[str] = set()

    def current(self) -> str:
        """Return the path of the failure that the running code handles, '-' for any other exception, or ''."""
        if (error := sys.exception()) is None:
            return ""
        path, task = next(iter(failed_steps(error)), "") or "-", asyncio.current_task()
        if path != "-" and isinstance(task, RunTask) and self.unfinished.get(path) != hash(task):
            self.unfinished[path] = hash(task)
            self.raised.discard(path)
            task.add_done_callback(partial(self._ended, path))
        return path

    def ending(self, error: BaseException | None) -> Ending:
        """Return what a retry needs to know about a run that ``error`` has ended."""
        more = {
            "blamed": failed_steps(error, only_blamed=True),
            "raised": sorted(self.raised),
            "handling": sorted(self.unfinished),
        }
        return cast("Ending", {"steps": failed_steps(error), **{name: paths for name, paths in more.items() if paths}})

    def _ended(self, path: str, task: asyncio.Future[object]) -> None:
        if isinstance(task, RunTask) and self.unfinished.get(path) == hash(task) and not task.cancelled():
            del self.unfinished[path]
            if path in failed_steps(task.error):
                self.raised.add(path)
