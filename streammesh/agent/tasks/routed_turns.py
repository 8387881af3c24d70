"""Keeps routed tasks that need a turn of a resource out of the agent's slots, and passes them to idle agents.

Such tasks arrive in the inbox, so the claimers with dedicated slots cannot leave them in Redis.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import cycle

from streammesh.agent.claiming.claimed_entry import StopReason, TaskClaim
from streammesh.agent.claiming.slots import Slots
from streammesh.client.mesh import Mesh
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.routing.strategies import two_choices
from streammesh.runtime.resource_use import ResourceTurns

#: Bounds the payloads in memory. Further tasks, and those with large payloads, keep their ordinary slots.
MAX_ROUTED_TASKS = 256


@dataclass(slots=True)
class _WaitingTask:
    claim: TaskClaim
    turns: Sequence[ResourceTurns]
    since: float = field(default_factory=time.monotonic)
    #: The fields `chosen` and `named` of the task's record, once they are needed.
    route: Sequence[str | None] = ()

    def could_start_on(self, peer: AgentInfo) -> bool:
        occupied = peer.fields.get("occupied", "").split(";")
        return not peer.full and not any(turns.name in occupied for turns in self.turns)


class RoutedTurns:
    """The routed tasks of the agent ``me`` that take turns. They were claimed into the ``ordinary`` slots."""

    def __init__(self, mesh: Mesh, me: str, ordinary: Slots) -> None:
        self._mesh = mesh
        self._me = me
        self._ordinary = ordinary
        self.slots = Slots(MAX_ROUTED_TASKS)
        self._waiting: dict[str, _WaitingTask] = {}

    @contextmanager
    def holding(self, claim: TaskClaim, turns: Sequence[ResourceTurns]) -> Iterator[None]:
        """Free the ordinary slot of ``claim`` during the block. The task may move until it has `started`."""
        self._waiting[claim.id] = _WaitingTask(claim, turns)
        if swapped := self.slots.free > 0 and not claim.large:
            self.slots.free -= 1
            self._ordinary.release()
        try:
            yield
        finally:
            self.started(claim.id)
            if swapped:
                self._ordinary.free -= 1
                self.slots.release()

    def started(self, id: str) -> None:
        """Keep the task ``id`` on this agent."""
        self._waiting.pop(id, None)

    async def reassign(self, min_wait_s: float) -> None:
        """Give up the tasks that have waited for this long, if another agent reports a free turn."""
        before, name = time.monotonic() - min_wait_s, self._me.rpartition(".")[0]
        late = [task for task in self._waiting.values() if task.since <= before]
        late = [task for task in late if any(turns.busy for turns in task.turns)]
        peers = await self._others({task.claim.capability for task in late}) if late else []
        keep = cycle([False, True])
        for task in late:
            claim = task.claim
            others = [peer for peer in peers if claim.capability in queues_of(peer)]
            idle = [peer for peer in others if task.could_start_on(peer)]
            if not idle:
                continue
            if not task.route:
                task.route = await self._mesh.store.command("HMGET", self._mesh.keys.task(claim.id), "chosen", "named")
            chosen, named = task.route
            refused = claim.fields.get("refused", "").split()
            idle = [peer for peer in idle if peer.id not in refused and (peer.name == name or not named)]
            # An unsuitable agent would claim a named task from the queue. This agent then keeps half of the backlog.
            direct = named and (refused or any(peer.name != name for peer in others))
            if chosen and idle and not (direct and next(keep)) and self._waiting.get(claim.id) is task:
                claim.moves_to = two_choices(idle).id if direct else ""
                self._ordinary.stop(claim, StopReason.RELEASE)

    async def _others(self, capabilities: set[str]) -> list[AgentInfo]:
        """Return the other agents that offer one of these, with the card field `occupied`."""
        mesh = self._mesh
        peers = [peer for peer in await mesh.peers(fresh=True) if not capabilities.isdisjoint(queues_of(peer))]
        peers = [peer for peer in peers if peer.willing and peer.id != self._me]
        replies = await mesh.store.commands([("HGET", mesh.keys.agent(peer.id), "occupied") for peer in peers])
        return [
            replace(peer, fields={"occupied": reply or ""})
            for peer, reply in zip(peers, replies, strict=True)
            if not isinstance(reply, Exception)
        ]
