"""Every error of streammesh, in one tree.

MeshError
  ConfigError                 an option, a name or a URL that cannot work
    InvalidName               a name or id outside its alphabet
    InvalidURL                a server URL with a typo
    InvalidVote               a vote or a collection that cannot end in a result as it is defined
    ServerUnfit               a server that would lose work: too old, evicting, a replica
    MeshMismatch              another layout, or another number of shards
    Forbidden                 the server's user lacks a right
    InvalidSchedule           a cron expression, time zone or policy that cannot work
  StoreUnavailable            the server cannot be reached, or refuses for now
    ServerFull                the server is out of memory; nothing was written
    Unconfirmed               written, but not yet where the level of durability says
  PayloadError                a payload, result or message that cannot be carried
    InvalidPayload            not JSON, not an object, or not what the handler takes
    PayloadTooLarge           over the limit of bytes
  PayloadConflict             a known id came again with another payload
  TaskError                   a task gives no result; the subclass says why
    TaskFailed                the handler rejected it
    TaskDead                  it could not be done; it is kept as a dead letter
    TaskCancelled             somebody cancelled it
    TaskExpired               its deadline passed
    TaskNotFound              no record: never enqueued, or past its retention
    ResultTimeout             no outcome yet; the task goes on
  LeaseLost                   this attempt is no longer the task's owner
  WorkerDied                  the process that ran a handler ended before the handler did
  RqJobFailed                 the job of RQ that did a task's work failed, was stopped, or is gone
  RunError                    an error of a run, or of a step in it
    StepFailed                a step's task could not be done, or its function raised
    StepInDoubt               a step that may run once at most had begun when its agent died
    RunFailed                 the workflow raised
    RunCancelled              the run was cancelled or terminated
    RunNotFound               no run of that id
    StepNotFound              the run has no step, or no open one, at that path
    QuestionNotFound          no run has put such a question to people
    QuestionClosed            somebody else has answered it, or it is no longer asked
    UpdateFailed              the workflow refused an update, or ended without an answer
    RunConflict               a run of that id is there already, and on_conflict="fail"
    NonDeterminism            the workflow's code does not fit its journal
    HistoryFull               the journal is longer than allowed
    WorkflowRunaway           a workflow runs on without ever waiting for anything
  ScheduleNotFound            no schedule of that name
  AuctionError                an auction gives no result; the subclass says why
    NoBids                    nobody took the work: no bids, all refused, none acceptable or confirmed
    AuctionFailed             the work was awarded, and failed
    AuctionCancelled          the auction was cancelled
    AuctionExpired            its deadline passed
    AuctionNotFound           no auction of that id
  VoteError                   a vote, or a ballot in it
    VoteNotFound              no vote of that id
    VoteConflict              another vote has that id
    BallotRefused             not a voter, voted already, or the vote is closed
  MessageError                messages and requests between agents
    NoCapableAgent            no live agent offers what was asked for
      NoVoters                no live agent votes on that topic, or answers that type
    TooFewAnswers             fewer answers were collected than were needed
    StreamGap                 chunks of a task or run were dropped before their reader came to them
    BroadcastGap              the reader was too slow: messages were dropped before it read them
    UnknownAgent              no live agent has that id or name
    AgentDied                 the agent died before it answered the request
    NotUnderstood             the agent has no handler for that type
    RemoteError               the handler of the request raised
    Backpressure              too many messages wait for the agent; nothing was sent
    Refused                   the agent looked at the request and declined; nothing was done
    RequestTimeout            no answer before the deadline; outcome unknown
  BoundaryError               a flow of tasks and messages reached a boundary; nothing was sent
    HopLimit                  too many in a row, each caused by the one before
    Cycle                     a message forwarded to an agent that already had it
    BudgetExceeded            too many messages or tasks in one flow, or caused by one message
    DeadlinePassed            the deadline of the task or request that this belongs to has passed

Retry, Reject, Refuse, Defer, Throttled  raised by handlers, caught by the agent
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from streammesh.deprecated import renamed_attribute

__all__ = [
    "AgentDied",
    "AuctionCancelled",
    "AuctionError",
    "AuctionExpired",
    "AuctionFailed",
    "AuctionNotFound",
    "Backpressure",
    "BallotRefused",
    "BoundaryError",
    "BroadcastGap",
    "BudgetExceeded",
    "ConfigError",
    "Cycle",
    "DeadlinePassed",
    "Forbidden",
    "HistoryFull",
    "HopLimit",
    "InvalidName",
    "InvalidPayload",
    "InvalidSchedule",
    "InvalidURL",
    "InvalidVote",
    "LeaseLost",
    "MeshError",
    "MeshMismatch",
    "MessageError",
    "NoBids",
    "NoCapableAgent",
    "NoVoters",
    "NonDeterminism",
    "NotUnderstood",
    "PayloadConflict",
    "PayloadError",
    "PayloadTooLarge",
    "QuestionClosed",
    "QuestionNotFound",
    "Refused",
    "RemoteError",
    "RequestTimeout",
    "ResultTimeout",
    "RqJobFailed",
    "RunCancelled",
    "RunConflict",
    "RunError",
    "RunFailed",
    "RunNotFound",
    "ScheduleNotFound",
    "ServerFull",
    "ServerUnfit",
    "StepFailed",
    "StepInDoubt",
    "StepNotFound",
    "StoreUnavailable",
    "StreamGap",
    "TaskCancelled",
    "TaskDead",
    "TaskError",
    "TaskExpired",
    "TaskFailed",
    "TaskNotFound",
    "TooFewAnswers",
    "Unconfirmed",
    "UnknownAgent",
    "UpdateFailed",
    "VoteConflict",
    "VoteError",
    "VoteNotFound",
    "WorkerDied",
    "WorkflowRunaway",
]


def as_it_is(error: BaseException) -> tuple[Any, ...]:
    """``__reduce__`` of an exception, which may leave a process pool of the user. Python's own calls the class with
    the text alone: that fails where it takes other arguments, and the pool breaks."""
    return _blank, (type(error),), {"args": error.args, **vars(error)}


def _blank(kind: type[BaseException]) -> BaseException:
    return kind.__new__(kind)


class MeshError(Exception):
    """The base class of every error that streammesh itself raises."""

    __reduce__ = as_it_is


class ConfigError(MeshError):
    """An option, a name or a URL that cannot work; nothing was sent."""


class InvalidName(ConfigError):
    """A name or id outside its alphabet; ``refused`` as in PayloadError."""

    refused: Mapping[int, MeshError] = MappingProxyType({})


class InvalidURL(ConfigError):
    """A server URL that cannot be understood. The text never holds the password."""


class InvalidVote(ConfigError):
    """A vote or a collection that cannot end in a result as it is defined; nothing was opened."""


class ServerUnfit(ConfigError):
    """The server answers, but would lose work: too old, evicting, read-only."""


class Forbidden(ConfigError):
    """The server's user lacks a right; the text names the command or the keys."""


class MeshMismatch(ConfigError):
    """The mesh in the server has another layout or another number of shards."""


class InvalidSchedule(ConfigError):
    """A cron expression, an interval, a time zone or a policy that cannot work; nothing was sent."""


class StoreUnavailable(MeshError):
    """The server cannot be reached, or refuses for now. A write that raised this is *unknown*, not failed: repeat it
    with the same id.
    """


class Unconfirmed(StoreUnavailable):
    """The write is at the primary, but could not be confirmed at the level of durability that was asked for: a failover
    may lose it. The same call with the same id is safe, and confirms it.

    ``task`` is what the call would have returned: the task, the list of tasks, or the run; None for other calls.
    """

    def __init__(self, message: str, *, written: Any = None, task: Any = None) -> None:
        super().__init__(message)
        self.written = written
        self.task = task


class ServerFull(StoreUnavailable):
    """The server is out of memory (``OOM``); the refused call wrote nothing."""


class PayloadError(MeshError):
    """A payload, result or message that cannot be carried. Of `Mesh.enqueue_many`, ``refused`` has the number and the
    error of each item that is not enqueued."""

    refused: Mapping[int, MeshError] = MappingProxyType({})


class InvalidPayload(PayloadError):
    """Not JSON, not an object, or not what the handler takes."""


class PayloadTooLarge(PayloadError):
    """More bytes than the limit allows."""


class PayloadConflict(MeshError):
    """An id that is known came again with another payload; nothing was changed."""


class TaskError(MeshError):
    """A task gives no result; the subclass says why, and the text is the task's error. ``id`` is the task's.

    ``reason`` is for programs. Of a dead task it is the reason of the dead letter: failed (it was not to be
    retried), attempts (all are used up), invalid_payload, invalid_result, boundary, no_capable_agent, poison;
    else it is the text. ``error_type`` is the class name of the error that the task's code raised, '' where it
    raised nothing, or a plain `Reject`; ``attempts`` is how often the task was begun, ``detail`` the traceback. A
    value that the server no longer has is '' or 0.
    """

    def __init__(
        self, message: str, *, id: str = "", reason: str = "", error_type: str = "", attempts: int = 0, detail: str = ""
    ) -> None:
        super().__init__(message)
        self.id = id
        self.reason = reason or message
        self.error_type, self.attempts, self.detail = error_type, attempts, detail


class TaskFailed(TaskError):
    """The handler rejected the task: a final answer, not kept for replay."""


class TaskDead(TaskError):
    """The task could not be done (attempts used up, poison, bad payload); kept as a dead letter."""


class TaskCancelled(TaskError):
    """The task was cancelled before it finished."""


class TaskExpired(TaskError):
    """The task's deadline passed before it finished."""


class TaskNotFound(TaskError):
    """No record of that id: never enqueued here, or past its retention."""


class ResultTimeout(TaskError, TimeoutError):
    """No outcome yet. The task goes on; ask again by its id."""


class WorkerDied(MeshError):
    """The process that ran a handler ended before the handler did; the text says by which signal or exit code."""


class RqJobFailed(MeshError):
    """The job of RQ that did a task's work failed, was stopped, or is gone; the text is RQ's reason."""


class LeaseLost(MeshError):
    """This attempt no longer owns the task: another agent has it, or it was settled."""


class RunError(MeshError):
    """An error of a run, or of a step in it; the text says why, and so does ``reason``.

    ``id`` is the run's, '' where the error is raised in the run itself. ``error_type`` is the class name of the error
    that the code raised, '' where it raised nothing; ``detail`` is the traceback, '' where the server did not have it.
    """

    def __init__(self, message: str, *, id: str = "", error_type: str = "", detail: str = "") -> None:
        super().__init__(message)
        self.id = id
        self.reason = message
        self.error_type, self.detail = error_type, detail


class StepFailed(RunError):
    """A step's task could not be done, or a local step's function raised; the text is the error. ``path`` is the
    step's, ``attempts`` how often it was begun (0: unknown); ``detail`` is the end of its traceback.
    """

    def __init__(
        self, message: str, *, path: str = "", error_type: str = "", attempts: int = 0, detail: str = ""
    ) -> None:
        super().__init__(message, error_type=error_type, detail=detail)
        self.attempts = attempts
        self.path = path


class StepInDoubt(RunError):
    """A step with ``at_most_once`` had begun when its agent died; whether it took effect is unknown."""


class RunFailed(RunError):
    """The workflow raised; the text is its error."""


class RunCancelled(RunError):
    """The run was cancelled or terminated."""


class RunNotFound(RunError):
    """No run of that id: never started here, or past its retention."""


class StepNotFound(RunError):
    """The run has no step, or no open one, at that path; the text lists those that it has."""


class QuestionNotFound(RunError):
    """No run has put such a question to people."""


class QuestionClosed(RunError):
    """The question takes no answer any more. ``by`` is who has answered it; '' where nobody did: it expired, or its run
    no longer asks."""

    def __init__(self, message: str, *, by: str = "") -> None:
        super().__init__(message)
        self.by = by


class UpdateFailed(RunError):
    """A workflow answered an update with an error, which is the text; or its run ended, or went on as new, without an
    answer."""


class RunConflict(RunError):
    """A run of that id is there already: the start said ``on_conflict="fail"``, or a fork needs an id of its own."""


class NonDeterminism(RunError):
    """The workflow's code does not fit its journal; the text says what was expected, what came, and where."""


class HistoryFull(RunError):
    """The journal is longer than allowed; end such workflows by `Run.continue_as_new` in time."""


class WorkflowRunaway(RunError):
    """A workflow runs on without ever waiting for anything outside; the text says where. Its run is stuck."""


class ScheduleNotFound(MeshError):
    """No schedule of that name: never made here, or removed."""


class AuctionError(MeshError):
    """An auction gives no result; the subclass says why. ``id`` is the auction's, ``reason`` the text,
    ``error_type`` the class name of the error that the work raised, '' where it raised nothing."""

    def __init__(self, message: str, *, id: str = "", error_type: str = "") -> None:
        super().__init__(message)
        self.id, self.reason, self.error_type = id, message, error_type


class NoBids(AuctionError):
    """No agent took the work, and the auction was not to queue it; the text holds the reason."""


class AuctionFailed(AuctionError):
    """The work was awarded, and failed: rejected, or dead; the text is its error."""


class AuctionCancelled(AuctionError):
    """The auction, or the work that it had awarded, was cancelled."""


class AuctionExpired(AuctionError):
    """The deadline passed before the work was done."""


class AuctionNotFound(AuctionError):
    """No auction of that id: never opened here, or past its retention."""


class VoteError(MeshError):
    """A vote, or a ballot in it."""


class VoteNotFound(VoteError):
    """No vote of that id: never opened here, or closed longer ago than it is kept."""


class VoteConflict(VoteError):
    """Another vote (another question, options or rules) has that id."""


class BallotRefused(VoteError):
    """The ballot was refused: not a voter of this vote, voted already, or the vote is closed. ``word`` says which."""

    def __init__(self, message: str, *, word: str) -> None:
        super().__init__(message)
        self.word = word


class MessageError(MeshError):
    """A message or request between agents failed."""


class NoCapableAgent(MessageError):
    """No live agent can do it. ``reason``: none_registered, all_paused, all_draining,
    all_suspect, all_full, all_open (their breakers), all_tried, no_subscriber."""

    def __init__(self, message: str, *, reason: str = "none_registered") -> None:
        super().__init__(message)
        self.reason = reason


class NoVoters(NoCapableAgent):
    """No live agent votes on that topic, or has a handler for that type."""


class TooFewAnswers(MessageError):
    """Fewer answers were collected than were needed.
    ``silent``, ``refused`` (agent -> why) and ``dead`` name the missing agents."""

    def __init__(
        self,
        message: str,
        *,
        silent: tuple[str, ...] = (),
        refused: dict[str, str] | None = None,
        dead: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.silent, self.refused, self.dead = silent, refused or {}, dead


class BroadcastGap(MessageError):
    """A reader was too slow: ``lost`` messages (None: unknown) were dropped before it read them.
    ``first`` is the first entry kept."""

    def __init__(self, message: str, *, first: str = "", lost: int | None = None) -> None:
        super().__init__(message)
        self.first, self.lost = first, lost


class StreamGap(MessageError):
    """``lost`` chunks (None: unknown) of a task or run were dropped before their reader came to them. It can go on from
    ``cursor``."""

    def __init__(self, message: str, *, lost: int | None, cursor: str = "") -> None:
        super().__init__(message)
        self.lost, self.cursor = lost, cursor


class UnknownAgent(MessageError):
    """No live agent has that id or name."""


class AgentDied(MessageError):
    """The agent died or left before it answered the request; whether it acted is unknown."""


class NotUnderstood(MessageError):
    """The agent has no handler for a message of that type."""


class RemoteError(MessageError):
    """The handler of the request raised; the text is its error, and so is ``reason``.
    ``agent`` is the agent that was asked, ``error_type`` the class name of the error."""

    def __init__(self, message: str, *, agent: str = "", error_type: str = "") -> None:
        super().__init__(message)
        self.reason, self.agent, self.error_type = message, agent, error_type


class Backpressure(MessageError):
    """Too many messages wait for the agent; nothing was sent.
    ``length`` is their number, ``retry_after`` is in seconds."""

    def __init__(self, message: str, *, length: int, retry_after: float) -> None:
        super().__init__(message)
        self.length, self.retry_after = length, retry_after


class Refused(MessageError):
    """The agent looked at the request and declined; nothing was done. ``retry_after`` in seconds, or None."""

    def __init__(self, reason: str, *, retry_after: float | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.retry_after = retry_after


class RequestTimeout(MessageError, TimeoutError):
    """No answer before the deadline; whether the agent acted is unknown."""


class BoundaryError(MeshError):
    """A flow of tasks and messages reached a boundary; nothing was sent. Trying again does not help."""


class HopLimit(BoundaryError):
    """Too many messages and tasks in a row, each caused by the one before."""


class Cycle(BoundaryError):
    """A message was to be forwarded to an agent that already had it."""


class BudgetExceeded(BoundaryError):
    """A flow has already sent all the messages or tasks that it may, or one message caused too many."""


class DeadlinePassed(BoundaryError):
    """The deadline of the task or request that this belongs to has passed: this was not begun."""


if not TYPE_CHECKING:  # Type checkers would otherwise accept any misspelled error name.

    def __getattr__(name: str) -> Any:
        return renamed_attribute(__name__, name)
