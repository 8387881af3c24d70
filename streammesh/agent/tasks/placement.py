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
from streammesh.agent.tasks.refused_tasks import reoffer_delay
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.registry.agent_info import AgentInfo
from streammesh.routing.strategies import two_choices
from streammesh.wire.reserved_entry_fields import BIDDERS, NAMED
from streammesh.wire.text_checks import truncated

#: A task that all agents have refused goes to one of them, returns to the queue, and is then deferred.
ATTEMPTS_PER_ROUND = 3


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
        name, _, required = claim.fields.get(NAMED, "").partition(" ")
        if name and name != self.me.rpartition(".")[0]:
            peers = [peer for peer in await self.mesh.peers(claim.capability, fresh=True) if peer.name == name]
            if peers or required:
                return self._elsewhere(
                    claim, peers, f"it waits for an agent named {name} that offers {claim.capability}"
                )
        auction = self._auction_of(claim)
        # Other tasks can inherit the header.
        invited = claim.fields.get(BIDDERS, "").split() if auction else []
        if invited and self.me.rpartition(".")[0] not in invited:
            peers = [peer for peer in await self.mesh.peers(claim.capability, fresh=True) if peer.name in invited]
            return self._elsewhere(claim, peers, f"it waits for an invited bidder: {', '.join(invited)}")
        has_won = self._is_addressed(claim) and "refused" not in claim.fields
        if has_won or not auction or claim.capability not in self.bids:
            return None
        if (reason := await self.refusal(claim, auction)) is None:
            return None
        others = [peer for peer in await self.mesh.peers(claim.capability) if peer.id != self.me]
        others = [peer for peer in others if peer.name in invited or not invited]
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

    def _auction_of(self, claim: TaskClaim) -> str:
        """Return the task's auction, or '' if it has none."""
        cause = claim.fields.get("causation", "")
        id = cause if cause and claim.id.startswith(self.mesh.keys.work_of(cause)) else claim.id
        return id.removesuffix("/work") if id.endswith("/work") else ""

    def _is_addressed(self, claim: TaskClaim) -> bool:
        return claim.stream == self.mesh.keys.inbox(self.me, claim.shard)

    def _elsewhere(self, claim: TaskClaim, peers: list[AgentInfo], reason: str) -> Outcome:
        reason = truncated(reason)
        if ready := [peer for peer in peers if peer.willing]:
            return Delegate(reason, two_choices(ready).id)
        if self._is_addressed(claim):
            return Delegate(reason, "")
        delay_ms = 1000 * reoffer_delay(1 + claim.attempt // ATTEMPTS_PER_ROUND)
        if claim.deadline is not None:
            # An agent that returns shortly before the deadline must still get the task.
            delay_ms = min(delay_ms, max(100, (claim.deadline - self.clock.now()) / 4))
        return RetryLater(reason, int(delay_ms))
