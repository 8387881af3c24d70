"""The fields that a task or message passes on to work that it causes: correlation, causation, hops, deadline, trace."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple


class Lineage(NamedTuple):
    """The fields that a task passes on to the tasks and messages that its handler sends."""

    correlation: str
    causation: str
    #: As it was given; see `trace`.
    traceparent: str = ""
    #: The number of messages and tasks from the one that began the flow to this one.
    hops: int = 0
    #: The agents that had this before, and the one that handles it now; separated by blanks.
    via: str = ""
    #: The deadline of all the work together, in ms since 1970; for tasks and requests.
    deadline: int | None = None
    #: The agent that handles it.
    agent: str = ""

    def pairs(self) -> tuple[Any, ...]:
        """Names and values for the stream entry of each task or message that this causes."""
        pairs: tuple[Any, ...] = ("correlation", self.correlation, "causation", self.causation, "hops", self.hops + 1)
        if self.via:
            pairs += ("via", self.via)
        return (*pairs, "traceparent", self.trace)

    @property
    def trace(self) -> str:
        """The traceparent that is passed on: the given one, or that of the flow. Most tasks send nothing, and never ask
        for it."""
        return self.traceparent or trace_of(self.correlation)

    def until(self, deadline: str) -> str:
        """A deadline in the format of the scripts, with this lineage's deadline as its upper limit; '' for none."""
        return f"{deadline} {self.deadline}".strip() if self.deadline is not None else deadline

    def caused_by(self, causation: str) -> Lineage:
        """The same flow with another cause; faster than `_replace`."""
        return Lineage(self.correlation, causation, self.traceparent, self.hops, self.via, self.deadline, self.agent)

    @staticmethod
    def of(fields: Mapping[str, str], id: str, agent: str) -> Lineage:
        """The lineage that the task or message ``id`` passes on while ``agent`` handles it,
        read from the fields of its entry."""
        hops, deadline = fields.get("hops", ""), fields.get("deadline", "")
        return Lineage(
            fields.get("correlation") or id,
            id,
            fields.get("traceparent", ""),
            int(hops) if hops.isdecimal() and len(hops) < 10 else 0,
            " ".join([*fields.get("via", "").split()[-31:], agent]),
            int(deadline) if deadline.isdecimal() and len(deadline) < 16 else None,
            agent,
        )


def trace_of(flow: str) -> str:
    """The traceparent (W3C Trace Context) of a flow that came without one:
    made of the flow's id, so that everybody makes the same one."""
    words = []
    for multiplier in (31, 131, 1313, 65599):
        hash = multiplier
        for byte in flow.encode():
            hash = (hash * multiplier + byte) % 4294967291
        words.append(f"{hash:08x}")
    return f"00-{''.join(words)}-{words[3]}{words[0]}-01"


#: The lineage of the task or message that the current handler works on, if any.
lineage: ContextVar[Lineage | None] = ContextVar("streammesh_lineage", default=None)
# The workers of a process pool are forks of the task that used it first, and work for all later ones.
os.register_at_fork(after_in_child=lambda: lineage.set(None))


@contextmanager
def new_flow() -> Iterator[None]:
    """Tasks and messages sent within this block of a handler begin flows of their own:
    fresh hops, budget and correlation, no deadline.

    For work that is designed to go on for ever, such as a task that enqueues its own successor.
    """
    token = lineage.set(None)
    try:
        yield
    finally:
        lineage.reset(token)
