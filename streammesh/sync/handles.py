"""The handles that the client returns: tasks, runs and dead letters; each call waits for its result."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import fields
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, overload

from streammesh.messaging.message import Message as AsyncMessage
from streammesh.runs.handle import RunHandle as AsyncRunHandle
from streammesh.runs.record import RunRecord
from streammesh.sync.portal import Portal
from streammesh.tasks.handle import Task as AsyncTask
from streammesh.tasks.record import TaskRecord
from streammesh.tasks.result_stream import Chunk, Idle, Restarted

if TYPE_CHECKING:
    from streammesh.auctions.auctions import Auction as AsyncAuction
    from streammesh.auctions.record import AuctionRecord
    from streammesh.messaging.topics import Subscription as AsyncSubscription
    from streammesh.runs.inbox import Question
    from streammesh.scheduling.record import ScheduleRecord
    from streammesh.scheduling.schedules import Schedule as AsyncSchedule
    from streammesh.tasks.dead_letters import DeadLetter

__all__ = ["Auction", "DeadLetters", "Inbox", "Message", "RunHandle", "Schedule", "Subscription", "Task"]

R = TypeVar("R")


class Task(Generic[R]):
    """A handle on one task, as `streammesh.Task`: its id, and whether this call created it."""

    __slots__ = ("_portal", "_task")

    def __init__(self, portal: Portal, task: AsyncTask[R]) -> None:
        self._portal = portal
        self._task = task

    @property
    def id(self) -> str:
        """Its id."""
        return self._task.id

    @property
    def created(self) -> bool:
        """False when a task of that id existed before."""
        return self._task.created

    def result(self, timeout: float | timedelta | None = None) -> R:
        """Wait for the outcome and return the result; errors as in `streammesh.Task.result`."""
        return self._portal.wait(self._task.result, timeout)

    @overload
    def stream(self, after: str = "", *, idle: None = None) -> Iterator[Chunk | Restarted]: ...
    @overload
    def stream(self, after: str = "", *, idle: float | timedelta) -> Iterator[Chunk | Restarted | Idle]: ...
    def stream(self, after: str = "", *, idle: float | timedelta | None = None) -> Iterator[Chunk | Restarted | Idle]:
        """The parts of its result that its handler gives out, as in `streammesh.Task.stream`."""
        return self._portal.each(lambda _: self._task.stream(after, idle=idle))

    def watch(self) -> Iterator[TaskRecord]:
        """The record now, and after each change, until the task has ended; as in `streammesh.Task.watch`."""
        return self._portal.each(lambda _: self._task.watch())

    def record(self) -> TaskRecord:
        """Read the record. Raises TaskNotFound."""
        return self._portal.wait(self._task.record)

    def cancel(self, *, by: str = "client") -> str:
        """Cancel the task; returns 'ok', 'running <agent>' (it was asked to stop), 'closed <state>' or 'missing'."""
        return self._portal.wait(partial(self._task.cancel, by=by))

    def __repr__(self) -> str:
        return repr(self._task)


class RunHandle(Generic[R]):
    """A handle on one run, as `streammesh.RunHandle`: its id, and whether this call created it."""

    __slots__ = ("_portal", "_run")

    def __init__(self, portal: Portal, run: AsyncRunHandle[R]) -> None:
        self._portal = portal
        self._run = run

    @property
    def id(self) -> str:
        """Its id."""
        return self._run.id

    @property
    def created(self) -> bool:
        """False when a run of that id was there already."""
        return self._run.created

    def result(self, timeout: float | timedelta | None = None) -> R:
        """Wait for the end and return the result; errors as in `streammesh.RunHandle.result`."""
        return self._portal.wait(self._run.result, timeout)

    @overload
    def stream(self, after: str = "", *, idle: None = None) -> Iterator[Chunk | Restarted]: ...
    @overload
    def stream(self, after: str = "", *, idle: float | timedelta) -> Iterator[Chunk | Restarted | Idle]: ...
    def stream(self, after: str = "", *, idle: float | timedelta | None = None) -> Iterator[Chunk | Restarted | Idle]:
        """The chunks that the run gives out, as in `streammesh.RunHandle.stream`."""
        return self._portal.each(lambda _: self._run.stream(after, idle=idle))

    def head(self) -> RunRecord:
        """The head of the run: its state and fields. Raises RunNotFound."""
        return self._portal.wait(self._run.head)

    def status(self) -> Mapping[str, Any]:
        """The fields that the workflow set by `Run.set_status`, without waking it."""
        return self._portal.wait(self._run.status)

    def history(self) -> list[dict[str, Any]]:
        """The journal, oldest record first."""
        return self._portal.wait(self._run.history)

    def signal(self, name: str, payload: Any = None, *, id: str = "") -> str:
        """Send a signal; with an ``id`` it is accepted once. Returns 'ok', 'duplicate' or 'closed'."""
        return self._portal.wait(partial(self._run.signal, name, payload, id=id))

    def update(
        self,
        name: str,
        payload: Mapping[str, Any] | None = None,
        /,
        *,
        id: str | None = None,
        timeout: float | timedelta | None = None,
        **fields: Any,
    ) -> Any:
        """Ask the live workflow, and return its answer; as `streammesh.RunHandle.update`."""
        return self._portal.wait(partial(self._run.update, name, payload, id=id, timeout=timeout, **fields))

    def cancel(self, *, by: str = "client") -> str:
        """Ask the workflow to stop: it gets a CancelledError, and may clean up. Returns 'ok' or 'closed'."""
        return self._portal.wait(partial(self._run.cancel, by=by))

    def terminate(self, *, by: str = "client") -> str:
        """End the run at once; no more of its code runs. Returns 'ok' or 'closed <state>'."""
        return self._portal.wait(partial(self._run.terminate, by=by))

    def pause(self, *, by: str = "client") -> str:
        """Let no agent execute the run until `resume`."""
        return self._portal.wait(partial(self._run.pause, by=by))

    def resume(self, *, by: str = "client") -> str:
        """Go on with a paused or stuck run."""
        return self._portal.wait(partial(self._run.resume, by=by))

    def fork(self, from_step: str, id: str | None = None, input: Mapping[str, Any] | None = None) -> RunHandle[R]:
        """Start a new run that takes over the steps of this one before a step; as `streammesh.RunHandle.fork`."""
        return RunHandle(self._portal, self._portal.wait(self._run.fork, from_step, id, input))

    def skip(self, path: str, result: Any = None, *, by: str = "operator") -> str:
        """Answer the open step at ``path`` with a result; as `streammesh.RunHandle.skip`."""
        return self._portal.wait(partial(self._run.skip, path, result, by=by))

    def __repr__(self) -> str:
        return repr(self._run)


class Schedule:
    """A handle on one schedule, as `streammesh.Schedule`: its name, and the verdict of the call that returned it."""

    __slots__ = ("_portal", "_schedule")

    def __init__(self, portal: Portal, schedule: AsyncSchedule) -> None:
        self._portal = portal
        self._schedule = schedule

    @property
    def name(self) -> str:
        """Its name."""
        return self._schedule.name

    @property
    def verdict(self) -> str:
        """created, changed or unchanged; '' where the schedule was only read."""
        return self._schedule.verdict

    def record(self) -> ScheduleRecord:
        """The state of the schedule. Raises ScheduleNotFound."""
        return self._portal.wait(self._schedule.record)

    def next(self, count: int = 1) -> list[datetime]:
        """Up to ``count`` occurrences from now on, in its time zone; also of a paused one. Raises ScheduleNotFound."""
        return self._portal.wait(self._schedule.next, count)

    def pause(self, *, by: str = "client") -> str:
        """Start nothing until `resume`; returns 'ok' or 'unchanged <state>'. Raises ScheduleNotFound."""
        return self._portal.wait(partial(self._schedule.pause, by=by))

    def resume(self, *, by: str = "client") -> str:
        """End a pause: the next occurrence is the first from now on. Returns 'ok' or 'unchanged <state>'. Raises
        ScheduleNotFound.
        """
        return self._portal.wait(partial(self._schedule.resume, by=by))

    def run_now(self, *, by: str = "client") -> str:
        """Start one at once, even if another one runs; returns the id of the run or task. Raises ScheduleNotFound."""
        return self._portal.wait(partial(self._schedule.run_now, by=by))

    def remove(self, *, by: str = "client") -> bool:
        """Remove it; runs and tasks that it has started go on. False when it was gone already."""
        return self._portal.wait(partial(self._schedule.remove, by=by))

    def __repr__(self) -> str:
        return repr(self._schedule)


class Auction:
    """A handle on one auction, as `streammesh.Auction`: its id, and whether this call created it."""

    __slots__ = ("_auction", "_portal")

    def __init__(self, portal: Portal, auction: AsyncAuction) -> None:
        self._portal = portal
        self._auction = auction

    @property
    def id(self) -> str:
        """Its id."""
        return self._auction.id

    @property
    def created(self) -> bool:
        """False when an auction of that id was there already."""
        return self._auction.created

    def result(self, timeout: float | timedelta | None = None) -> Any:
        """Wait until the work is done and return its result; errors as in `streammesh.Auction.result`."""
        return self._portal.wait(self._auction.result, timeout)

    def record(self) -> AuctionRecord:
        """The auction with its bids. Raises AuctionNotFound."""
        return self._portal.wait(self._auction.record)

    def audit(self) -> list[dict[str, str]]:
        """The events of the auction, oldest first."""
        return self._portal.wait(self._auction.audit)

    def cancel(self, *, by: str = "client") -> str:
        """Cancel; returns as `streammesh.Auction.cancel`."""
        return self._portal.wait(partial(self._auction.cancel, by=by))

    def __repr__(self) -> str:
        return repr(self._auction)


class DeadLetters:
    """Dead letters: list, replay, remove."""

    def __init__(self, portal: Portal) -> None:
        self._portal = portal

    def counts(self) -> dict[str, int]:
        """Capability -> number of dead letters, only where there are any."""
        return self._portal.ask(lambda m: m.dead.counts())

    def letters(
        self, capability: str | None = None, *, error: str | None = None, since: str | None = None
    ) -> Iterator[DeadLetter]:
        """Dead letters, oldest first per capability; ``error`` is a regular expression over reason and error, ``since``
        an ISO time.
        """
        return self._portal.each(lambda m: m.dead.letters(capability, error=error, since=since))

    def newest(
        self,
        limit: int,
        capability: str | None = None,
        *,
        error: str | None = None,
        since: str | None = None,
        payloads: bool = True,
    ) -> tuple[list[DeadLetter], int, list[str]]:
        """The newest ``limit`` letters, how many older ones there may be, and the keys of letters that hold another
        type; see `streammesh.tasks.dead_letters`."""
        return self._portal.ask(lambda m: m.dead.newest(limit, capability, error=error, since=since, payloads=payloads))

    def payload(self, letter: DeadLetter) -> str:
        """The payload of a letter that was read without it, as JSON; '' where the letter is gone."""
        return self._portal.ask(lambda m: m.dead.payload(letter))

    def letter(self, id: str) -> DeadLetter | None:
        """The letter of the task ``id`` as its record names it; None where that has none."""
        return self._portal.ask(lambda m: m.dead.letter(id))

    def replay(self, letter: DeadLetter) -> str:
        """Run a dead task again under the same id, with its attempts counted anew; 'ok <id>', 'open <state>',
        'missing', 'message', or 'unwanted <run> <path>' for a step of a run that has gone on or ended without it."""
        return self._portal.ask(lambda m: m.dead.replay(letter))

    def remove(self, letter: DeadLetter) -> bool:
        """Remove a letter for good. False when it was gone already."""
        return self._portal.ask(lambda m: m.dead.remove(letter))


class Inbox:
    """Questions of runs to people, as `streammesh.runs.inbox.Inbox`: list, read, answer."""

    def __init__(self, portal: Portal) -> None:
        self._portal = portal

    def questions(self, to: str | None = None, limit: int = 100) -> list[Question]:
        """Up to ``limit`` open questions, the oldest first; with ``to`` only those that are put to that name."""
        return self._portal.ask(lambda m: m.inbox.questions(to, limit))

    def count(self) -> int:
        """How many questions are open."""
        return self._portal.ask(lambda m: m.inbox.count())

    def question(self, id: str) -> Question:
        """The open question of that id. Raises QuestionNotFound, QuestionClosed (it says who has answered it)."""
        return self._portal.ask(lambda m: m.inbox.question(id))

    def answer(self, id: str | Question, answer: Any, *, by: str = "client", note: str = "", via: str = "code") -> None:
        """Answer the question of that id; its run goes on. Errors as in `streammesh.runs.inbox.Inbox.answer`."""
        return self._portal.ask(lambda m: m.inbox.answer(id, answer, by=by, note=note, via=via))


class Message(AsyncMessage):
    """A message of a `Subscription`: as `streammesh.Message`, and `done` waits."""

    __slots__ = ()

    def done(self, failed: str = "") -> None:  # type: ignore[override]
        """Acknowledge a message of a group now; with ``failed``, the reason, it becomes a dead letter."""
        assert self.settle is not None
        self.settle(failed)


class Subscription:
    """Messages of one topic, as `streammesh.messaging.topics.Subscription`: a context manager, and an iterator while it
    is entered.
    """

    def __init__(self, portal: Portal, subscription: AsyncSubscription) -> None:
        self._portal = portal
        self._subscription = subscription
        self._process = os.getpid()

    def __enter__(self) -> Self:
        self._portal.wait(self._subscription.__aenter__)
        self._process = os.getpid()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A fork leaves the block too, and the subscription stays its parent's.
        if os.getpid() == self._process:
            self._portal.wait(self._subscription.__aexit__, kind, error, trace)

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        async def one() -> AsyncMessage | None:
            # A StopAsyncIteration cannot pass a future.
            return await anext(self._subscription, None)

        message = self._portal.wait(one)
        if message is None:
            raise StopIteration
        same = {one.name: getattr(message, one.name) for one in fields(message)}
        return Message(**same | {"settle": partial(self._portal.wait, message.done)})

    def stop(self) -> None:
        """End the iteration after the message that is being handled; from any thread."""

        async def end() -> None:
            self._subscription.stop()

        self._portal.wait(end)
