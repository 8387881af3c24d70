"""Decides when and how a run ends. A run ends after its workflow has returned, its open sagas have been compensated and
its async generators have been closed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, cast

from streammesh.errors import NonDeterminism, PayloadError
from streammesh.runs.engine.code_location import place
from streammesh.runs.engine.cpython.asyncio_tasks import RunTask, missed_cancellation
from streammesh.runs.engine.cpython.event_loop import RunLoop
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.engine.replay_cursor import ReplayCursor
from streammesh.runs.engine.saga_blocks import Block, TaskPosition
from streammesh.runtime.guarded_call import Raised
from streammesh.wire.error_text import failure_text, leaves_of
from streammesh.wire.text_checks import truncated

_CAUGHT_CONTINUE_AS_NEW = (
    "ended without continuing as new, because its code caught run.continue_as_new(…); call it in the workflow itself, "
    "outside a bare `except:` and gather(return_exceptions=True)"
)

#: Whether the running code belongs to a compensation. Its tasks inherit the value.
compensating: ContextVar[bool] = ContextVar("streammesh_compensating", default=False)


class ContinueAsNew(BaseException):
    """Ends this execution. The run continues with a new input and an empty journal.

    ``target`` is the workflow and version as which it continues, or None to keep both.
    """

    def __init__(self, fields: dict[str, Any], target: tuple[str, int] | None = None) -> None:
        super().__init__(
            "run.continue_as_new(…) was called outside the main workflow function; set an asyncio.Event instead, and "
            "let the workflow function wait for that event and then call run.continue_as_new(…)"
        )
        self.fields, self.target = fields, target


def asked_again(error: BaseException | None) -> ContinueAsNew | None:
    """Return the request to continue as new, also from a TaskGroup's exception group, unless something else failed."""
    first, *others = leaves_of(error) if isinstance(error, BaseExceptionGroup) else [error]
    if isinstance(first, ContinueAsNew) and all(isinstance(other, ContinueAsNew) for other in others):
        return first
    return None


class OpenSaga(Protocol):
    """The part of a `Saga` that the engine uses."""

    task: asyncio.Task[Any] | None
    undoing: asyncio.Task[Any] | None
    cause: BaseException | None
    over: bool

    def encloses(self, path: str) -> bool: ...
    def await_end(self, end: asyncio.Future[Any]) -> None: ...


@dataclass(slots=True, eq=False)
class BlockWait:
    """A wait for the work of a saga's block or, without a saga, of the whole run. See `saga_waits`."""

    saga: OpenSaga | None
    start: TaskPosition
    until: float
    resume: Callable[[], object] = bool
    timer: asyncio.TimerHandle | None = None


class Lifecycle:
    """The workflow's main task from its start to the end of the run. ``write`` serializes its result."""

    def __init__(self, loop: RunLoop, cursor: ReplayCursor, write: Callable[[Any], bytes]) -> None:
        self._loop = loop
        self._cursor = cursor
        self._write = write
        self.root: RunTask | None = None
        self.sagas: list[OpenSaga] = []
        #: Whether the tasks that the workflow left running have been cancelled.
        self.winding_up = False
        #: Whether a saga has started a compensation, and the blocks that did or that succeeded within another block.
        self.compensated = False
        self.blocks: list[Block] = []
        #: The paths of the commands whose wait was cancelled while a saga was open.
        self.given_up: set[str] = set()
        #: By path: the task that issued each command for which a saga may wait.
        self.work: dict[str, str] = {}
        #: The tasks that have issued such a command.
        self.working_tasks: set[str] = set()
        #: By path: the stopped work that has not ended, with the sagas that wait for it.
        self.stopping: dict[str, Sequence[OpenSaga]] = {}
        #: By path: the targets whose wait was cancelled after the workflow had ended.
        self.unstopped: dict[str, tuple[Any, ...]] = {}
        #: The open waits for such work, and whether one of them delays the end of the run.
        self.waits: list[BlockWait] = []
        self.held = False
        #: Whether the workflow has called `Run.uuid`.
        self.drew_uuid = False
        #: The exception that ended the workflow.
        self.failure: BaseException | None = None
        #: The file and line at which the workflow called `continue_as_new`.
        self.continued_at: str | None = None
        #: The workflow and version as which the run continues, if the code has named them. Set by `ending`.
        self.target: tuple[str, int] | None = None
        #: The last cancellation that was delivered, and one that arrived or was deferred until after the end.
        self._cancel: Record | None = None
        self.late_cancel: Record | None = None
        self._ending: tuple[str, Any] | None = None

    def begin(self, work: Coroutine[Any, Any, Any]) -> None:
        self.root = self._loop.create_task(work)

    def cancel(self, record: Record) -> None:
        """Deliver the cancellation ``record``."""
        if self.root is None or self.root.done():
            self.late_cancel = record
        else:
            self._cancel = record
            self.root.cancel()

    @property
    def done(self) -> bool:
        """Whether the workflow and its cleanup have finished."""
        if self.root is None or not self.root.done():
            return False
        if self._loop.is_closed():
            return True
        if self.held or self._has_running_saga():
            return False
        return not (self._loop.generators.closing and self._closes_generators())

    @property
    def over(self) -> bool:
        """Whether commands are ignored, because the run has ended or its coroutines are being unwound."""
        return self._loop.closed or (self.root is not None and self.root.done() and self.done)

    @property
    def again(self) -> bool:
        """Whether the workflow has asked to continue as new."""
        root = self.root
        return bool(root and root.done() and not root.cancelled() and asked_again(root.exception()))

    @property
    def continued(self) -> bool:
        """Whether the run has ended by continuing as new."""
        return self._ending is not None and self._ending[0] == "again"

    def ending(self) -> tuple[str, Any]:
        """Return ('succeeded', JSON), ('failed' or 'cancelled', message) or ('again', the next input).

        Raises PayloadError if the result cannot be serialized, and NonDeterminism if that ended the workflow.
        """
        ending, late = self._ending or self._read_ending(), self.late_cancel
        if ending[0] == "again" and late is not None and "carried" in late:
            # The cancellation was carried over once, and this generation did not wait for anything either.
            return "cancelled", truncated(f"cancelled by {late['by']}")
        return ending

    def may_be_retried(self, state: str) -> bool:
        """Return whether a retry, of this run or of its parent, may continue a run that ends in ``state``."""
        return state == "failed" or (state == "cancelled" and (self._cancel or {}).get("by") == "its parent")

    def where(self) -> str:
        """Return the workflow's current file and line as a suffix for messages."""
        work: Any = self.root.get_coro() if self.root is not None else None
        found = place(work, self._loop.is_running())
        return f" [{found}]" if found else ""

    def wind_up(self) -> bool:
        """Compensate open sagas and close generators, newest first. Return False if there are none."""
        if not (self.sagas or self._closes_generators()):
            return False
        if not self.sagas:
            self._freeze_ending()
        generators = self._loop.generators
        while True:
            if not self.winding_up and (self.sagas or generators.closing):
                self._loop.drive(self.cancel_other_tasks)
            idle = [] if self._has_running_saga() or generators.closing else generators.left(by_all=bool(self.sagas))
            if not idle:
                return True
            self._loop.drive(partial(list, map(generators.close, idle)))

    def finish(self) -> None:
        """Close the loop of a run that is `done`, and unwind its remaining tasks."""
        self._freeze_ending()
        if self._cancel and self.root and missed_cancellation(self.root):
            self.late_cancel = self.late_cancel or self._cancel
        self._loop.unwind()

    def _has_running_saga(self) -> bool:
        return any(task is not None and not task.done() for saga in self.sagas for task in (saga.task, saga.undoing))

    def _closes_generators(self) -> bool:
        """Return whether the run waits for its async generators. Journals of the first release end without them."""
        cursor = self._cursor
        return bool(self._loop.generators) and (
            self.winding_up or cursor.consumed != cursor.ended_after or cursor.behind
        )

    def cancel_other_tasks(self) -> None:
        """Cancel the remaining tasks, newest first, except those that compensate a saga or close a generator."""
        self.winding_up = True
        kept = [*self._loop.generators.closing, *(saga.undoing for saga in self.sagas if saga.undoing is not None)]
        prefixes = tuple(f"{cast(RunTask, task).scope.path}." for task in kept)
        for task in reversed(self._loop.unfinished()):
            path = task.scope.path if isinstance(task, RunTask) else ""
            if not f"{path}.".startswith(prefixes):
                task.cancel()

    def _freeze_ending(self) -> None:
        """Read the outcome now, so that remaining tasks and generators cannot change it."""
        with contextlib.suppress(PayloadError, NonDeterminism):
            self._ending = self._ending or self._read_ending()

    def _read_ending(self) -> tuple[str, Any]:
        assert self.root is not None
        try:
            result = self.root.result()
            if self.continued_at is not None:
                self._loop.call_exception_handler({"message": f"{_CAUGHT_CONTINUE_AS_NEW}{self.continued_at}"})
            return "succeeded", self._write(result)
        except asyncio.CancelledError as cancelled:
            if self._cancel and self.root.cancelled():
                # The notes hold the errors of failed compensations.
                notes = getattr(cancelled, "__notes__", ()) if type(cancelled) is asyncio.CancelledError else ()
                return "cancelled", truncated("; ".join([f"cancelled by {self._cancel['by']}", *map(str, notes)]))
            self.failure = Raised(cancelled).error
        except NonDeterminism:
            raise
        except BaseException as error:
            self.failure = error
        if (again := asked_again(self.failure)) is None:
            return "failed", failure_text(self.failure)
        self.target = again.target
        return "again", again.fields
