"""Reassigns tasks that are waiting in the inbox of a busy agent.

A task addressed to an agent ID waits for that agent. A task that was routed by strategy, affinity or refusal
moves after 0.25 s to another agent with a free slot that has not had it before. That agent is the less loaded of two
random candidates. The second move returns the task to its capability's queue. If no other agent offers the capability,
the task stays.

A task that was routed by name moves only among the agents of that name.
"""

from __future__ import annotations

import asyncio
import logging

from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.tasks.refused_tasks import MAX_REFUSALS
from streammesh.agent.tasks.routed_turns import RoutedTurns
from streammesh.client.mesh import Mesh
from streammesh.registry.agent_info import queues_of
from streammesh.routing.strategies import two_choices

CHECK_INTERVAL_S = MAX_INBOX_WAIT_S = 0.25
#: The approximate number of tasks reassigned per check.
BATCH_SIZE = 32

_log = logging.getLogger("streammesh.agent")


class TaskHandover:
    """Reassigns waiting tasks of the agent ``me``. ``moved`` counts them."""

    def __init__(self, mesh: Mesh, me: str, claims: Claimer, routed: RoutedTurns) -> None:
        self._mesh = mesh
        self._me = me
        self._claims = claims
        self._routed = routed
        self.moved = 0

    async def loop(self) -> None:
        """Check the inbox periodically. Redis is only called while all slots or turns are busy."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self._routed.reassign(MAX_INBOX_WAIT_S)
            for shard in range(self._mesh.keys.shards):
                if self._claims.slots.open <= 0 and not self._claims.slots.draining:
                    await self._reassign_waiting(shard)

    async def _reassign_waiting(self, shard: int) -> None:
        keys = [self._mesh.keys.prefix(shard), self._mesh.keys.inbox(self._me, shard)]
        # Running tasks are also in the inbox, ahead of the waiting ones.
        running = self._claims.slots.count + self._routed.slots.running
        args = [self._me, int(MAX_INBOX_WAIT_S * 1000), running + BATCH_SIZE]
        waiting = await self._mesh.store.run("inbox_hand_on", keys, args)
        if not waiting:
            return
        # Stale load figures would send work to agents that are full too.
        peers = await self._mesh.peers(fresh=True)
        moves: list[str] = []
        name = self._me.rpartition(".")[0]
        for place, (entry, id, capability, refused, *named) in enumerate(waiting):
            before = refused.split()
            others = [peer for peer in peers if capability in queues_of(peer) and peer.willing and peer.id != self._me]
            candidates = [peer for peer in others if not peer.full and peer.id not in before]
            if named and (before or any(peer.name != name for peer in others)):
                # An unsuitable agent would claim the task from the queue. This agent keeps half of the backlog.
                if place % 2 == 0 and (replicas := [peer for peer in candidates if peer.name == name]):
                    moves += (entry, id, two_choices(replicas).id)
            elif candidates and not named and len(before) + 1 < MAX_REFUSALS:
                moves += (entry, id, two_choices(candidates).id)
            elif others:
                moves += (entry, id, "")
        if moves:
            moved = int(await self._mesh.store.run("inbox_hand_on", keys, [*args, *moves]))
            self.moved += moved
            _log.info("agent=%s has no free slot and reassigned %d tasks", self._me, moved)
