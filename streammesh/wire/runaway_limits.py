"""Limits that stop runaway flows. The scripts that enqueue tasks and send messages enforce them.

A flow is everything that one task, run or message caused, directly or indirectly, and has one correlation ID. A call
that would exceed a limit raises a BoundaryError. An event is written once per flow and limit, and `{mesh}:refused`
counts every rejection. In a run's flow, each execution of a step has a separate budget of messages and tasks.
"""

from __future__ import annotations

from dataclasses import dataclass

from streammesh.errors import BoundaryError, BudgetExceeded, Cycle, DeadlinePassed, HopLimit
from streammesh.wire.inheritance import CALL, ENQUEUE, SHARED_CALL, SHARED_TASK, Rule
from streammesh.wire.lineage import Lineage


class _Default(int):
    """A limit that the program has not set."""


_DEFAULT_HOPS, _DEFAULT_MESSAGES, _DEFAULT_FAN_OUT = _Default(16), _Default(1000), _Default(256)


@dataclass(slots=True)
class FlowLimits:
    """The limits that a client enforces on flows. Change them in ``mesh.boundaries``.

    The limits are:

    - ``hops``: the length of a chain of calls, runs, messages, votes and auctions, each caused by the previous one.
      If you set it, `Mesh.enqueue` and `Mesh.enqueue_many` use a hop too.
    - ``messages``: the messages in one flow, excluding the first. The count resets after an hour without messages.
    - ``fan_out``: the messages that one task or message may cause.
    - ``tasks``: the tasks that the handlers of one flow may enqueue, per shard. Tasks from clients do not count.
      A flow may also publish this many topic messages. ``messages`` and ``fan_out`` limit them only if you set them.
    - ``mail``: the messages that may wait for one agent. Sending more raises `Backpressure`.
    """

    hops: int = _DEFAULT_HOPS
    messages: int = _DEFAULT_MESSAGES
    fan_out: int = _DEFAULT_FAN_OUT
    tasks: int = 100_000
    mail: int = 10_000

    def rule_for_task(self, *, awaited: bool, shared: bool) -> Rule:
        """Return what a task inherits. A task that no caller awaits may be one of thousands of pages."""
        if awaited or type(self.hops) is not _Default:
            return SHARED_CALL if shared else CALL
        return SHARED_TASK if shared else ENQUEUE

    def for_message(self) -> str:
        return f"{self.hops} {self.messages} {self.fan_out}"

    def for_topic(self) -> str:
        fan_out = 0 if type(self.fan_out) is _Default else self.fan_out
        if type(self.messages) is _Default:
            return f"{self.hops} {self.tasks} {fan_out} published"
        return f"{self.hops} {self.messages} {fan_out}"

    def for_task(self, *, prepaid: bool = False) -> str:
        return f"{self.hops} {10**14 if prepaid else self.tasks} 0"


def refusal(reply: str, what: str, parent: Lineage | None) -> Exception:
    """Return the error for a script's reply 'refused <guard> <limit>'. ``what`` is, for example, "message 'news'"."""
    _, guard, limit = reply.split(" ", 2)
    flow = f"flow {parent.correlation}" if parent else "a new flow"
    path = f"; it came via {' > '.join(parent.via.split())}" if parent and parent.via else ""
    hint = "wrap work that should continue indefinitely in `with new_flow():`"
    match guard:
        case "hops":
            hops = parent.hops + 1 if parent else 0
            return HopLimit(
                f"{what} would be hop {hops} of {flow}, but the limit is {limit} hops{path}; end the chain, or {hint}"
            )
        case "cycle":
            return Cycle(f"{what} has already visited {limit} ({flow}{path}); forward it to another agent, or reply")
        case "deadline":
            return DeadlinePassed(
                f"{what} was not sent: the deadline of {flow} has passed{path}; work that outlives its task belongs "
                "inside `with streammesh.new_flow():`"
            )
        case "fan_out":
            return BudgetExceeded(
                f"{what} was not sent: one task or message may send at most {limit} messages ({flow}{path}); use "
                "a broadcast or a topic instead"
            )
        case _:
            return BudgetExceeded(
                f"{what} was not sent: {flow} has used up its {limit} {guard}{path}; raise mesh.boundaries.{guard}, or "
                f"{hint}"
            )


def rebuild_refusal(reply: str) -> BoundaryError:
    """Rebuild the BoundaryError that another agent reported as '<class> <message>'."""
    name, _, text = reply.partition(" ")
    return next((kind for kind in BoundaryError.__subclasses__() if kind.__name__ == name), BoundaryError)(text)
