"""Reassigns tasks that this agent refuses.

A refused task goes to a healthy agent that offers the capability and has not refused it, chosen as the less loaded of
two random candidates. After the second refusal, it returns to the capability's queue. Each move is one script, so the
task always has one owner, and no failure is counted. A task for named agents moves only among them.

The task becomes a dead letter (`no_capable_agent`) if no live agent offers the capability and none is overdue, or if
its deadline would pass before it is offered again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from streammesh.agent.claiming.claimed_entry import StopReason, TaskClaim
from streammesh.agent.claiming.outcome import Dead, Delegate, Outcome, RetryLater, log_dead
from streammesh.agent.claiming.slots import Slots
from streammesh.agent.claiming.timing import ServerClock
from streammesh.client.mesh import Mesh
from streammesh.handlers.handler import Handler
from streammesh.handlers.lifespan import use_of
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.routing.strategies import two_choices
from streammesh.runtime.call_timeout import CallTimeout
from streammesh.runtime.guarded_call import Raised, call_function
from streammesh.runtime.task_control_exceptions import Defer, Refuse
from streammesh.serialization import codec
from streammesh.wire.error_text import reason_text
from streammesh.wire.reserved_entry_fields import NAMED
from streammesh.wire.text_checks import truncated

#: After this many refusals, a task returns to the queue instead of going to a chosen agent.
MAX_REFUSALS = 2
#: A task that all agents have refused goes to one of them again once in this many attempts, and is otherwise deferred.
ATTEMPTS_PER_ROUND = 3
#: The cap on the backoff, starting at 0.5 s, before a task that every agent refused is offered again.
MAX_REOFFER_DELAY_S = 30.0
#: Applies if the capability has no timeout.
CAN_HANDLE_TIMEOUT_S = 30.0

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Load:
    """The agent's load, as passed to `Agent.can_handle`.

    ``busy`` of the agent's ``slots`` are in use, including the slot of the task being decided.
    """

    slots: int
    busy: int


def can_handle_timeout(handler: Handler) -> float:
    """Return the time limit in seconds for a capability's ``can_handle`` predicate."""
    return CAN_HANDLE_TIMEOUT_S if handler.timeout is None else handler.timeout


def reoffer_delay(offers: int) -> float:
    """Return the seconds until a task that no agent accepts is offered again."""
    return min(MAX_REOFFER_DELAY_S, 2.0 ** min(offers - 2, 10))


@dataclass(eq=False, repr=False)
class RefusedTasks:
    """Applies the ``can_handle`` ``predicates`` of the agent ``me``. ``closed`` lists withdrawn capabilities."""

    mesh: Mesh
    me: str
    predicates: Mapping[str, Callable[..., Any]]
    slots: Slots
    clock: ServerClock
    closed: Collection[str]
    #: The live agents, the IDs of overdue ones, and the monotonic time at which they were read.
    _agents: tuple[list[AgentInfo], list[str]] = field(default_factory=lambda: ([], []))
    _agents_read_at: float = -math.inf
    _agents_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def __contains__(self, capability: object) -> bool:
        """Return whether this agent might refuse tasks of the capability."""
        return capability in self.predicates or capability in self.closed

    async def ask(self, claim: TaskClaim, handler: Handler | None, threads: Executor, slots: Slots) -> None:
        """Return if this agent accepts the task. Otherwise raise Raised with a Refuse, a Defer or the predicate's
        error.

        A predicate that exceeds `can_handle_timeout` stops the attempt like a handler timeout. ``slots`` are
        those of the claim.
        """
        if handler is None:
            raise Raised(Refuse(f"{self.me} has no handler for capability {claim.capability!r}"))
        if claim.capability in self.closed and claim.stream == self.mesh.keys.inbox(self.me, claim.shard):
            raise Raised(
                Refuse(f"{self.me} is withdrawing the capability {claim.capability!r} and accepts no new tasks for it")
            )
        predicate = self.predicates.get(claim.capability)
        if predicate is None:
            return
        # Decode a separate copy, so that the predicate cannot modify the handler's payload.
        payload = codec.decode_object(claim.fetched or claim.fields.get("payload", ""), limit=codec.MAX_VALUE_BYTES)
        load = Load(self.slots.count, self.slots.running)
        async with use_of(predicate):
            timer = CallTimeout(
                asyncio.get_running_loop(),
                can_handle_timeout(handler),
                slots.stop,
                claim,
                StopReason.CAN_HANDLE_TIMEOUT,
            )
            try:
                verdict = await call_function(
                    predicate, payload, load, threads=threads, left=partial(slots.give_up, claim)
                )
            finally:
                timer.cancel()
        if verdict is False or isinstance(verdict, Refuse | Defer):
            raise Raised(Refuse() if verdict is False else verdict)
        if verdict is not None and verdict is not True:
            raise TypeError(
                f"the can_handle function of {claim.capability} returned {verdict!r}; expected True, False, None, "
                "Refuse(reason) or Defer(seconds)"
            )

    async def hand_on(self, claim: TaskClaim, refuse: Refuse | Defer) -> Outcome:
        """Return the outcome of a refused or deferred task."""
        if isinstance(refuse, Defer):
            return self._defer(claim, refuse.seconds, reason_text(refuse.args[0]))
        reason = truncated(f"refused by {self.me}: {reason_text(refuse.reason)}")
        before = claim.fields.get("refused", "").split()
        offering = await self.mesh.peers(claim.capability)
        if all(peer.id == self.me for peer in offering):
            # Before giving up, check for agents that have just joined.
            offering = await self.mesh.peers(claim.capability, fresh=True)
        names = claim.required_names(self.mesh.keys)
        # A task for this name that was deferred during a withdrawal waits, like those in the queue.
        if not offering and not (names and claim.attempt > 1):
            agents, overdue = await self._read_agents()
            if not overdue and not any(claim.capability in queues_of(peer) for peer in agents):
                return self._dead(claim, f"no live agent offers {claim.capability} ({reason})")
        offering = [peer for peer in offering if peer.name in names or not names]
        others = [peer for peer in offering if peer.willing and peer.id != self.me]
        candidates = [peer for peer in others if peer.id not in before]
        if names and not candidates and claim.attempt % ATTEMPTS_PER_ROUND == 0:
            candidates = others
        if candidates and (names or len(before) + 1 < MAX_REFUSALS):
            to = self._choose(claim, candidates)
            _log.info("agent=%s task=%s was reassigned to %s: %s", self.me, claim.id, to.id, refuse.reason)
            return Delegate(reason, to.id)
        if claim.stream == self.mesh.keys.inbox(self.me, claim.shard) and not (names and offering):
            # Any agent with a free slot claims it from the queue. One of another name would send it straight back.
            return Delegate(reason, "")
        wait = refuse.retry_after
        return self._defer(claim, reoffer_delay(claim.attempt) if wait is None else wait, reason)

    async def reassign(self, claim: TaskClaim, reason: str, *, anybody: bool = False) -> Outcome | None:
        """Reassign a task whose payload is invalid here, or whose handler cannot be loaded.

        During a rollout, an agent with a different signature may accept it. With ``anybody``, any other agent
        qualifies. Return None if there is no candidate, but defer the task while one may only be late.
        """
        before = claim.fields.get("refused", "").split()
        if len(before) + 1 >= MAX_REFUSALS:
            return None
        agents, overdue = await self._read_agents()
        known = {peer.id: _parameter_hash(peer, claim.capability) for peer in agents}
        mine = known.get(self.me)
        others = [peer for peer in agents if peer.id not in (self.me, *before) and known[peer.id]]
        if names := claim.required_names(self.mesh.keys):
            others = [peer for peer in others if peer.name in names]
        qualified = [peer for peer in others if mine and (anybody or known[peer.id] != mine)]
        candidates = [peer for peer in qualified if peer.willing]
        if not candidates:
            may_return = overdue or any(peer.status == "suspect" for peer in qualified)
            return self._defer(claim, reoffer_delay(claim.attempt), reason) if may_return else None
        to = self._choose(claim, candidates)
        _log.warning("agent=%s task=%s is left to %s, which runs different code: %s", self.me, claim.id, to.id, reason)
        return Delegate(truncated(f"{self.me} could not take it: {reason}"), to.id)

    async def _read_agents(self) -> tuple[list[AgentInfo], list[str]]:
        asked = time.monotonic()
        async with self._agents_lock:
            # Thousands of tasks may fail alike, so concurrent callers share one read. An older read could miss an agent
            # that has just started.
            if self._agents_read_at < asked:
                read_at = time.monotonic()
                self._agents, self._agents_read_at = await self.mesh.registry.agents_and_overdue(), read_at
        return self._agents

    def _choose(self, claim: TaskClaim, candidates: list[AgentInfo]) -> AgentInfo:
        """Prefer this agent's replicas for a task that may have been sent to their name."""
        routed = NAMED in claim.fields or claim.stream == self.mesh.keys.inbox(self.me, claim.shard)
        replicas = [peer for peer in candidates if routed and peer.name == self.me.rpartition(".")[0]]
        return two_choices(replicas or candidates)

    def _defer(self, claim: TaskClaim, seconds: float, reason: str) -> Outcome:
        if not 0 <= seconds <= 10**10:
            raise ValueError(f"the delay of Defer must be from 0 to 10**10 seconds, got {seconds}")
        if claim.deadline is not None and self.clock.now() + seconds * 1000 >= claim.deadline:
            message = f"its deadline would pass before {claim.capability} could be offered again ({reason})"
            return self._dead(claim, message)
        return RetryLater(truncated(reason), int(seconds * 1000))

    def _dead(self, claim: TaskClaim, message: str) -> Outcome:
        log_dead(self.me, claim.id, claim.capability, claim.attempt, "no_capable_agent", message)
        return Dead(message, "no_capable_agent")


def _parameter_hash(agent: AgentInfo, capability: str) -> str:
    """Return the hash of a capability's parameters from the agent's card, or '' if it does not offer it."""
    if capability not in queues_of(agent):
        return ""
    at = 4 * queues_of(agent).index(capability)
    return agent.fields.get("takes", "")[at : at + 4]
