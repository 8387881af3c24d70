"""The outcomes of an attempt: each is a verb of the script `task_settle`, with its three arguments in their order."""

from __future__ import annotations

from typing import Any, NamedTuple

#: Verb and arguments, as the script takes them.
Args = tuple[str, Any, Any, Any]


class Complete(NamedTuple):
    """It succeeded. ``result`` is JSON; the record stays for ``keep`` ms."""

    result: bytes
    keep: int

    def args(self) -> Args:
        return "complete", self.result, self.keep, ""


class Fail(NamedTuple):
    """Its code failed: another attempt begins in ``wait`` ms. ``detail`` is the traceback."""

    error: str
    wait: int
    detail: str = ""

    def args(self) -> Args:
        return "fail", self.error, self.wait, self.detail


class RetryLater(NamedTuple):
    """Another attempt begins in ``wait`` ms; no failure is counted."""

    reason: str
    wait: int

    def args(self) -> Args:
        return "again", self.reason, self.wait, ""


class Reject(NamedTuple):
    """The handler rejected the task for good: it has failed, and is no dead letter. ``keep`` in ms; ``kind`` is the
    class of the user's own that it raised, if it did."""

    reason: str
    keep: int
    kind: str = ""

    def args(self) -> Args:
        return "reject", self.reason, self.keep, self.kind


class Dead(NamedTuple):
    """The task becomes a dead letter. ``reason`` is a word, ``detail`` the traceback."""

    error: str
    reason: str
    detail: str = ""

    def args(self) -> Args:
        return "dead", self.error, self.reason, self.detail


class Cancel(NamedTuple):
    """It was cancelled while it ran. ``keep`` in ms."""

    why: str
    keep: int

    def args(self) -> Args:
        return "cancel", self.why, self.keep, ""


class Expire(NamedTuple):
    """Its deadline has passed. ``keep`` in ms."""

    why: str
    keep: int

    def args(self) -> Args:
        return "expire", self.why, self.keep, ""


class Release(NamedTuple):
    """Handed back, for any agent to take; no failure is counted."""

    def args(self) -> Args:
        return "release", "", "", ""


class Delegate(NamedTuple):
    """Handed on to the agent ``to``; '' for the queue of its capability."""

    why: str
    to: str

    def args(self) -> Args:
        return "delegate", self.why, self.to, ""


class Ack(NamedTuple):
    """A message was handled. ``asked`` is its id, its flow and the client's id for it; ``client`` waits for ``answer``,
    a word and JSON; for 'dead <error>' it is the message's payload."""

    asked: str
    client: str
    answer: str

    def args(self) -> Args:
        return "ack", self.asked, self.client, self.answer


Outcome = Complete | Fail | RetryLater | Reject | Dead | Cancel | Expire | Release | Delegate | Ack
