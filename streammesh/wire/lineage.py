"""The context that a task or message passes to the work it causes: correlation, causation, hops, deadline, trace."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from streammesh.posix_features import register_at_fork
from streammesh.wire.gateway_calls import OWNER_HEADER


class Lineage(NamedTuple):
    """The fields that a task passes on to the tasks and messages that its handler sends."""

    correlation: str
    causation: str
    #: The traceparent as received, which may be empty. See `trace`.
    traceparent: str = ""
    #: The number of calls, runs and messages between the start of the flow and this one.
    hops: int = 0
    #: The previous agents and the current one, separated by spaces.
    via: str = ""
    #: The deadline of the whole flow in Unix milliseconds. Applies to tasks and requests.
    deadline: int | None = None
    #: The current agent.
    agent: str = ""
    #: Whether the next task belongs to a topic message, which the flow's budget has already admitted.
    prepaid: bool = False

    def pairs(self, hops: int = 1) -> tuple[Any, ...]:
        """Return the name-value pairs for the stream entry of a child task or message, which uses ``hops``."""
        hops += self.hops
        pairs: tuple[Any, ...] = ("correlation", self.correlation, "causation", self.causation, "hops", hops)
        if self.via:
            pairs += ("via", self.via)
        return (*pairs, "traceparent", self.trace)

    @property
    def trace(self) -> str:
        """The traceparent to pass on. A missing one is derived lazily, because most tasks send nothing."""
        return self.traceparent or trace_of(self.correlation)

    def until(self, deadline: str) -> str:
        """Cap a deadline, in the scripts' format, at this lineage's deadline. '' means no deadline."""
        return f"{deadline} {self.deadline}".strip() if self.deadline is not None else deadline

    def caused_by(self, causation: str) -> Lineage:
        """Return a copy with a different cause. This is faster than `_replace`."""
        return Lineage(self.correlation, causation, self.traceparent, self.hops, self.via, self.deadline, self.agent)

    @staticmethod
    def of(fields: Mapping[str, str], id: str, agent: str) -> Lineage:
        """Read the lineage from the entry ``fields`` of the task or message ``id``, which ``agent`` is handling."""
        hops, deadline = fields.get("hops", ""), fields.get("deadline", "")
        flow = fields.get("correlation") or id
        if deadline and not hops and OWNER_HEADER in fields and flow.startswith("t-"):
            # This is a gateway call or its proxy, because work that they send has hops. No caller chose its deadline.
            deadline = ""
        return Lineage(
            flow,
            id,
            fields.get("traceparent", ""),
            int(hops) if hops.isdecimal() and len(hops) < 10 else 0,
            " ".join([*fields.get("via", "").split()[-31:], agent]),
            int(deadline) if deadline.isdecimal() and len(deadline) < 16 else None,
            agent,
        )


def trace_of(flow: str) -> str:
    """Derive a W3C traceparent from a flow's ID, so that every process computes the same one."""
    parts = []
    for multiplier in (31, 131, 1313, 65599):
        digest = multiplier
        for byte in flow.encode():
            digest = (digest * multiplier + byte) % 4294967291
        parts.append(f"{digest:08x}")
    return f"00-{''.join(parts)}-{parts[3]}{parts[0]}-01"


#: The lineage of the task or message that the current handler is processing, if any.
lineage: ContextVar[Lineage | None] = ContextVar("streammesh_lineage", default=None)
# A process pool's workers are forked from the first task that uses the pool, but serve all later tasks too.
register_at_fork(after_in_child=lambda: lineage.set(None))


@contextmanager
def new_flow() -> Iterator[None]:
    """Start a new flow for each task or message that a handler sends inside this block.

    Each gets its own hop count, budget and correlation ID, and inherits no deadline. Use it for work that is meant to
    continue indefinitely, such as a task that polls forever.
    """
    token = lineage.set(None)
    try:
        yield
    finally:
        lineage.reset(token)


def inherited_deadline(sender: str, flow: str) -> str:
    """Explain that a task has the deadline of the task or message ``sender``."""
    origin = "" if flow == sender else f" in flow {flow}"
    return (
        f"it inherited its deadline from {sender}, which enqueued it{origin}; to let a task outlive its sender, "
        "enqueue it inside `with streammesh.new_flow():`"
    )
