"""The outcomes of an attempt. Each maps to an operation of the `task_settle` script and its three arguments."""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

from streammesh.wire.error_text import exc_info
from streammesh.wire.lineage import inherited_deadline

_log = logging.getLogger("streammesh.agent")

#: The operation name and its arguments.
Args = tuple[str, Any, Any, Any]


class Complete(NamedTuple):
    """The task succeeded. ``result`` is JSON, and the record is kept for ``keep`` ms."""

    result: bytes
    keep: int

    def args(self) -> Args:
        return "complete", self.result, self.keep, ""


class Fail(NamedTuple):
    """The handler failed, and the task is retried in ``wait`` ms. ``detail`` is the traceback."""

    error: str
    wait: int
    detail: str = ""

    def args(self) -> Args:
        return "fail", self.error, self.wait, self.detail


class RetryLater(NamedTuple):
    """The task is retried in ``wait`` ms without counting a failure."""

    reason: str
    wait: int
    #: Whether to take back the attempt, because no code has seen it.
    unstarted: bool = False
    #: Whether the task waits for a name without an agent. It is then unstarted too, and gives up its unique key.
    absent: bool = False

    def args(self) -> Args:
        return "again", self.reason, self.wait, "absent" if self.absent else "unstarted" if self.unstarted else ""


class AwaitProxy(NamedTuple):
    """A forwarded task checks on its proxy again in ``wait`` ms. Its handler has had ``attempts`` attempts."""

    marker: str
    wait: int
    attempts: int

    def args(self) -> Args:
        return "again", self.marker, self.wait, str(self.attempts)


class Rejection(NamedTuple):
    """The handler rejected the task, which fails without becoming a dead letter.

    ``keep`` is in ms. ``kind`` names the user's exception subclass, if any, and ``data`` is JSON or ''.
    """

    reason: str
    keep: int
    kind: str = ""
    data: str = ""

    def args(self) -> Args:
        return "reject", self.reason, self.keep, f"{self.kind}\n{self.data}" if self.data else self.kind


class Dead(NamedTuple):
    """The task becomes a dead letter. ``reason`` is a short code, and ``detail`` is the traceback."""

    error: str
    reason: str
    detail: str = ""

    def args(self) -> Args:
        return "dead", self.error, self.reason, self.detail


class Cancel(NamedTuple):
    """The task was cancelled while running. ``keep`` is in ms."""

    why: str
    keep: int

    def args(self) -> Args:
        return "cancel", self.why, self.keep, ""


class Expire(NamedTuple):
    """The task's deadline passed. ``keep`` is in ms."""

    why: str
    keep: int

    def args(self) -> Args:
        return "expire", self.why, self.keep, ""


class Release(NamedTuple):
    """The entry is handed back for any agent to claim, without counting a failure."""

    #: Whether no handler has started, so that the task's rate limits get their tokens back.
    unstarted: bool = False

    def args(self) -> Args:
        return "release", "", "", "unstarted" if self.unstarted else ""


class Delegate(NamedTuple):
    """The task is reassigned to the agent ``to``, or to its capability's queue if that is ''."""

    why: str
    to: str
    #: Whether the agent only lacks the capacity. A task that was routed by name then keeps that name.
    busy: bool = False
    #: Whether the task is for another name. This is no refusal, and takes back the attempt.
    foreign: bool = False

    def args(self) -> Args:
        return "delegate", self.why, self.to, "foreign" if self.foreign else "busy" if self.busy else ""


class Ack(NamedTuple):
    """A message was handled.

    ``asked`` holds the message ID, its lineage and the client's request ID. ``answer`` is the status and JSON for
    ``client``. For the status 'dead <error>', the JSON is the message's payload.
    """

    asked: str
    client: str
    answer: str

    def args(self) -> Args:
        return "ack", self.asked, self.client, self.answer


Outcome = Complete | Fail | RetryLater | AwaitProxy | Rejection | Dead | Cancel | Expire | Release | Delegate | Ack


def log_dead(
    agent: str,
    id: str,
    capability: str,
    attempt: int | str,
    reason: str,
    message: str,
    error: BaseException | None = None,
) -> None:
    """Log a dead letter at ERROR level, with the traceback of ``error``. Scripts return ``id`` to ``message``."""
    line = "agent=%s task=%s capability=%s attempt=%s dead (%s): %s"
    _log.error(line, agent, id, capability, attempt, reason, message, exc_info=exc_info(error))


def log_inherited_expiry(agent: str, note: str) -> None:
    """Log that a task has expired by its sender's deadline. ``note`` comes from lua/lib/deadlines.lua."""
    id, capability, sender, flow = note.split(" ", 3)
    _log.warning("agent=%s task=%s capability=%s expired: %s", agent, id, capability, inherited_deadline(sender, flow))
