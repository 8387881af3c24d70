"""Decides where a task goes that this agent refuses: to another agent, then to all, and it is never lost.

A refused task goes to one healthy agent that offers its capability and has not refused it (the less loaded of two drawn
at random); after the second refusal it goes to the queue of its capability, where any agent with a free slot claims it.
Each hand-on is one script: the task has one owner at any time, and no failure is counted. It becomes a dead letter,
`no_capable_agent`, when no live agent offers the capability, or when its deadline would pass before it could be offered
again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from typing import Any

from streammesh.agent.claiming.claimed_entry import StopReason, TaskClaim
from streammesh.agent.claiming.dead_letter_log import log_dead
from streammesh.agent.claiming.outcome import Dead, Delegate, Outcome, RetryLater
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.slots import Slots
from streammesh.client.mesh import Mesh
from streammesh.handlers.handler import Handler
from streammesh.registry.agent_info import AgentInfo
from streammesh.routing.strategies import two_choices
from streammesh.runtime.call_timeout import CallTimeout
from streammesh.runtime.guarded_call import Raised, call_function
from streammesh.runtime.task_control_exceptions import Defer, Refuse
from streammesh.serialization import codec
from streammesh.wire.error_text import reason_text
from streammesh.wire.text_checks import truncated

#: After so many refusals a task is no longer handed to a chosen agent.
REFUSALS = 2
#: The longest wait, in seconds, before a task that everybody refused is offered again; the first is half a second, then
#: they double.
LONGEST_WAIT = 30.0
#: Seconds for a ``can_handle`` whose capability has no timeout.
PATIENCE = 30.0

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Load:
    """The load of this agent, for ``can_handle``: ``busy`` of ``slots`` are in use, with the slot of the task in
    question."""

    slots: int
    busy: int


def patience(handler: Handler) -> float:
    """Seconds that the ``can_handle`` of a capability may take."""
    return PATIENCE if handler.timeout is None else handler.timeout


class RefusedTasks:
    """Decides for the agent ``me``; ``predicates`` are the functions declared with ``can_handle``, ``closed`` the
    capabilities that it withdraws."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        predicates: Mapping[str, Callable[..., Any]],
        slots: Slots,
        clock: ServerClock,
        closed: Collection[str],
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._predicates = predicates
        self._slots = slots
        self._clock = clock
        self._closed = closed
        #: The live agents, and when they were asked for (monotonic). One task reads them for all that ask meanwhile.
        self._agents: list[AgentInfo] = []
        self._looked = -math.inf
        self._looking = asyncio.Lock()

    def __contains__(self, capability: object) -> bool:
        """Whether this agent may refuse its tasks."""
        return capability in self._predicates or capability in self._closed

    async def ask(self, claim: TaskClaim, handler: Handler | None, threads: Executor) -> None:
        """Whether this agent does the task: raises Raised with a Refuse or Defer where it does not, and with any error
        of the predicate.

        The predicate may take as long as the handler, else PATIENCE; then the attempt is stopped, as by a timeout.
        """
        if handler is None:
            raise Raised(Refuse(f"{self._me} has no handler for capability {claim.capability!r}"))
        if claim.capability in self._closed and claim.stream == self._mesh.keys.inbox(self._me, claim.shard):
            raise Raised(Refuse(f"{self._me} withdraws {claim.capability!r}"))
        predicate = self._predicates.get(claim.capability)
        if predicate is None:
            return
        # A payload of its own: the handler must not find what the predicate did to it.
        payload = codec.decode_object(claim.fields.get("payload", ""))
        load = Load(self._slots.count, self._slots.running)
        late = CallTimeout(
            asyncio.get_running_loop(), patience(handler), self._slots.stop, claim, StopReason.CAN_HANDLE_TIMEOUT
        )
        try:
            verdict = await call_function(
                predicate, payload, load, threads=threads, left=partial(self._slots.give_up, claim)
            )
        finally:
            late.cancel()
        if verdict is False or isinstance(verdict, Refuse | Defer):
            raise Raised(Refuse() if verdict is False else verdict)
        if verdict is not None and verdict is not True:
            raise TypeError(
                f"can_handle of {claim.capability} returned {verdict!r}; expected True, False, None, Refuse(reason) "
                "or Defer(seconds)"
            )

    async def hand_on(self, claim: TaskClaim, refuse: Refuse | Defer) -> Outcome:
        """The outcome of a task that this agent refused."""
        if isinstance(refuse, Defer):
            return self._later(claim, refuse.seconds, reason_text(refuse.args[0]))
        why = truncated(f"refused by {self._me}: {reason_text(refuse.reason)}")
        before = claim.fields.get("refused", "").split()
        offering = await self._mesh.peers(claim.capability)
        if all(peer.id == self._me for peer in offering):
            # Before a final answer: include agents that have just joined.
            offering = await self._mesh.peers(claim.capability, fresh=True)
        if not offering:
            return self._dead(claim, f"no live agent offers {claim.capability} ({why})")
        able = [peer for peer in offering if peer.willing and peer.id != self._me and peer.id not in before]
        if able and len(before) + 1 < REFUSALS:
            to = two_choices(able)
            _log.info("agent=%s task=%s handed on to %s: %s", self._me, claim.id, to.id, refuse.reason)
            return Delegate(why, to.id)
        if claim.stream == self._mesh.keys.inbox(self._me, claim.shard):
            # Any agent with a free slot claims it from the queue.
            return Delegate(why, "")
        wait = refuse.retry_after
        return self._later(claim, min(LONGEST_WAIT, 2.0 ** min(claim.attempt - 2, 10)) if wait is None else wait, why)

    async def misfit(self, claim: TaskClaim, why: str, *, anybody: bool = False) -> Outcome | None:
        """The outcome of a task whose payload the handler does not take, or whose function it cannot load: while a new
        release is rolled out, an agent of another release may take it, or ``anybody`` else. None: nobody is there."""
        before = claim.fields.get("refused", "").split()
        if len(before) + 1 >= REFUSALS:
            return None
        asked = time.monotonic()
        async with self._looking:
            # Thousands of tasks may have the same fault: those that ask meanwhile share one look. An older one may lack
            # the agent of a new release that has just begun.
            if self._looked < asked:
                looked = time.monotonic()
                self._agents, self._looked = await self._mesh.registry.agents(), looked
        known = {one.id: _parameters(one, claim.capability) for one in self._agents}
        mine = known.get(self._me)
        others = [one for one in self._agents if one.willing and one.id not in (self._me, *before) and known[one.id]]
        able = [one for one in others if mine and (anybody or known[one.id] != mine)]
        if not able:
            return None
        to = two_choices(able)
        _log.warning("agent=%s task=%s is left to %s, which has other code: %s", self._me, claim.id, to.id, why)
        return Delegate(truncated(f"{self._me} could not take it: {why}"), to.id)

    def _later(self, claim: TaskClaim, seconds: float, why: str) -> Outcome:
        if not 0 <= seconds <= 10**10:
            raise ValueError(f"a task cannot be put off for {seconds} s")
        if claim.deadline is not None and self._clock.now() + seconds * 1000 >= claim.deadline:
            said = f"its deadline would pass before {claim.capability} could be offered again ({why})"
            return self._dead(claim, said)
        return RetryLater(truncated(why), int(seconds * 1000))

    def _dead(self, claim: TaskClaim, said: str) -> Outcome:
        log_dead(self._me, claim.id, claim.capability, claim.attempt, "no_capable_agent", said)
        return Dead(said, "no_capable_agent")


def _parameters(agent: AgentInfo, capability: str) -> str:
    """The digits of the agent's card for the parameters of a capability; '' where it does not offer it."""
    if capability not in agent.capabilities:
        return ""
    at = 4 * agent.capabilities.index(capability)
    return agent.fields.get("takes", "")[at : at + 4]
