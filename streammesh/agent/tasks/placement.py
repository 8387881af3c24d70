"""Keeps a task off this agent if it is meant for other names, or if this agent's bid function refuses it.

Such a task reaches its capability's queue when its agent is busy or gone, and any agent may claim it there. That agent
sends the task to the inbox of a suitable agent, even a busy one, or else defers it.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.outcome import Delegate, Outcome, RetryLater
from streammesh.agent.claiming.timing import ServerClock
from streammesh.agent.tasks.refused_tasks import ATTEMPTS_PER_ROUND, reoffer_delay
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.registry.agent_info import AgentInfo
from streammesh.routing.strategies import two_choices
from streammesh.store.lenient_replies import whole
from streammesh.tasks.chosen_agent import awaited_agent
from streammesh.wire.reserved_entry_fields import NAMED
from streammesh.wire.text_checks import truncated


@dataclass(frozen=True, slots=True)
class Placement:
    """Checks the tasks of the agent ``me``, which has bid functions for the capabilities in ``bids``.

    ``refusal`` returns the reason for which such a function refuses a task of the given auction, or None.
    """

    mesh: Mesh
    me: str
    clock: ServerClock
    bids: Collection[str]
    refusal: Callable[[TaskClaim, str], Awaitable[str | None]]

    async def outcome(self, claim: TaskClaim) -> Outcome | None:
        """Return the outcome if the task must not run here."""
        names, mine = claim.required_names(self.mesh.keys), self.me.rpartition(".")[0]
        name, _, required = claim.fields.get(NAMED, "").partition(" ")
        if name and name != mine and not required:
            peers = [peer for peer in await self.mesh.peers(claim.capability, fresh=True) if peer.name == name]
            if peers:
                return self._elsewhere(claim, peers, f"it waits for {awaited_agent([name], claim.capability)}")
        if names and mine not in names:
            return await self._to_named(claim, names)
        id = claim.original(self.mesh.keys)
        auction = id.removesuffix("/work") if id.endswith("/work") else ""
        has_won = self._is_addressed(claim) and "refused" not in claim.fields
        if has_won or not auction or claim.capability not in self.bids:
            return None
        if (reason := await self.refusal(claim, auction)) is None:
            return None
        others = [peer for peer in await self.mesh.peers(claim.capability) if peer.id != self.me]
        others = [peer for peer in others if peer.name in names or not names]
        peers = [peer for peer in others if peer.id not in claim.fields.get("refused", "").split()]
        if not peers and not self._is_addressed(claim) and claim.attempt % ATTEMPTS_PER_ROUND == 0:
            # A refusal may be temporary, and the same agent could win every claim from the queue.
            peers = random.sample(others, min(1, len(others)))
        return self._elsewhere(claim, peers, f"it waits for a suitable agent; {self.me} refused to bid: {reason}")

    async def to_replica(self, claim: TaskClaim, reason: str) -> Outcome | None:
        """Move a routed task to a replica that is not full, unless the task is for this agent's ID."""
        mesh, peers = self.mesh, []
        with suppress(MeshError):
            if self._is_addressed(claim) and await mesh.store.command("HGET", mesh.keys.task(claim.id), "chosen"):
                peers = [peer for peer in await mesh.peers(claim.capability) if peer.willing and not peer.full]
        replicas = [peer for peer in peers if peer.name == self.me.rpartition(".")[0] and peer.id != self.me]
        if not replicas:
            return None
        # Two stalled replicas do not look full until their next heartbeats, and must not keep passing the task.
        if "refused" in claim.fields and claim.attempt % ATTEMPTS_PER_ROUND:
            return None
        return Delegate(reason, two_choices(replicas).id)

    async def _to_named(self, claim: TaskClaim, names: list[str]) -> Outcome:
        """Pass the task to an agent with one of these names, or let it wait for one."""
        mesh, reason = self.mesh, truncated(f"it waits for {awaited_agent(names, claim.capability)}")
        peers = [peer for peer in await mesh.peers(claim.capability, fresh=True) if peer.name in names and peer.willing]
        if not (peers or self._is_addressed(claim)):
            absences = whole(await mesh.store.command("HGET", mesh.keys.task(claim.id), "absences"))
            return RetryLater(reason, self._delay_ms(claim, absences), absent=True)
        if claim.fields.get(NAMED, "").endswith(" required"):
            return Delegate(reason, two_choices(peers).id if peers else "", foreign=True)
        # A bid function that refuses the task returns it to the queue at once, so only some rounds may ask it again.
        unasked = [peer for peer in peers if peer.id not in claim.fields.get("refused", "").split()]
        return self._elsewhere(claim, unasked or (peers if claim.attempt % ATTEMPTS_PER_ROUND == 0 else []), reason)

    def _is_addressed(self, claim: TaskClaim) -> bool:
        return claim.stream == self.mesh.keys.inbox(self.me, claim.shard)

    def _elsewhere(self, claim: TaskClaim, peers: list[AgentInfo], reason: str) -> Outcome:
        reason = truncated(reason)
        if ready := [peer for peer in peers if peer.willing]:
            return Delegate(reason, two_choices(ready).id)
        if self._is_addressed(claim):
            return Delegate(reason, "")
        return RetryLater(reason, self._delay_ms(claim, claim.attempt))

    def _delay_ms(self, claim: TaskClaim, offers: int) -> int:
        delay_ms = 1000 * reoffer_delay(1 + offers // ATTEMPTS_PER_ROUND)
        if claim.deadline is not None:
            # An agent that returns shortly before the deadline must still get the task.
            delay_ms = min(delay_ms, max(100, (claim.deadline - self.clock.now()) / 4))
        return int(delay_ms)
