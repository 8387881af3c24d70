"""Claimed entries, while this agent holds them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from streammesh.errors import InvalidPayload, PayloadError
from streammesh.serialization import codec
from streammesh.wire.lineage import Lineage
from streammesh.wire.text_checks import check_entry
from streammesh.wire.times import milliseconds


class StopReason(StrEnum):
    """Why the code of a claim is being stopped. The value is the message of its CancelledError."""

    #: A client or an operator cancelled the task.
    CANCEL = "cancel"
    TIMEOUT = "timeout"
    CAN_HANDLE_TIMEOUT = "can_handle"
    DEADLINE = "deadline"
    #: Another attempt owns the work now.
    LOST = "lost"
    #: The agent is handing the work back, as at the end of a drain.
    RELEASE = "release"
    #: Middleware stopped waiting for the handler's thread.
    MIDDLEWARE = "around"


def _nothing() -> None: ...


@dataclass(slots=True, eq=False)
class Claim:
    """One entry that this agent holds: claimed and not yet settled. A message is no more than that; its ``id`` is ''.

    ``id`` is the task's, or 'run <id>'; ``fields`` are those of the entry.
    """

    shard: int
    stream: str
    entry: str
    id: str
    attempt: int
    capability: str
    fields: dict[str, str]
    work: asyncio.Task[None] | None = None
    #: Whether its outcome is being sent: then it is not lost, when the server no longer has it as running.
    settling: bool = False
    stopping: StopReason | None = None
    #: Whether its attempt is over though its code goes on: see `Slots.give_up`.
    over: bool = False
    #: Called when its code is asked to stop, and when that goes on all the same: then the attempt is settled without
    #: it.
    on_stop: Callable[[], None] = field(default=_nothing, repr=False)
    on_give_up: Callable[[], None] = field(default=_nothing, repr=False)
    #: Called when its outcome is in the server.
    on_settled: Callable[[], None] | None = field(default=None, repr=False)

    def drop_callbacks(self) -> None:
        """Its code has ended. Those for stopping it refer to this claim: the payload would wait for the collector."""
        self.on_stop = self.on_give_up = _nothing


@dataclass(slots=True, eq=False)
class TaskClaim(Claim):
    """A task. ``failures`` counts the attempts that failed before this one, ``deaths`` the agents that died with it;
    ``deadline`` is ms by the server's clock.

    ``flaw`` says why its entry cannot be used; '' for an entry that can. ``took``: how long its attempt has lasted, in
    seconds, once it has an outcome.
    """

    failures: int = 0
    deaths: int = 0
    payload: dict[str, Any] = field(default_factory=dict)
    deadline: float | None = None
    lineage: Lineage | None = None
    flaw: str = ""
    took: float = 0.0

    def decode(self, me: str) -> TaskClaim:
        """Read the entry, which the agent ``me`` has claimed: the claim itself, with what the entry says."""
        fields = self.fields
        try:
            check_entry(fields)
            given = fields.get("id", self.id)
            if given != self.id:
                # The claim found the id unusable, and made one of the stream and the entry.
                raise InvalidPayload(
                    f"the entry's id {given[:80]!r} is not usable; expected 1 to 128 of A-Z a-z 0-9 _ . : -"
                )
            self.payload = codec.decode_object(fields.get("payload", ""))
            self.deadline = milliseconds(fields["deadline"]) if "deadline" in fields else None
            self.lineage = Lineage.of(fields, self.id, me)
        except PayloadError as error:
            self.flaw = str(error)
        return self


@dataclass(slots=True, eq=False)
class RunClaim(Claim):
    """A run that is to be continued.

    ``flow`` is its hops and its traceparent; ``journal`` is empty where it is long, and then ``length`` is the number
    of its records. ``deaths`` counts the agents that died with it since it last made progress; ``read`` is how many
    records earlier executions may have read, ``rested`` is the text of a `RestingPlace`.
    """

    flow: str = "0 "
    journal: list[str] = field(default_factory=list)
    length: int = 0
    #: Whether no other agent has other code for a value that does not fit: then it is an error of the workflow.
    final: bool = False
    deaths: int = 0
    read: int = 0
    rested: str = ""

    @property
    def traceparent(self) -> str:
        """It came with the start of the run; '' where none did."""
        return self.flow.partition(" ")[2]
