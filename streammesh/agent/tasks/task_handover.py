"""Moves tasks on that were sent to an agent while all its slots are busy.

A task that was sent to an id waits for that very agent. One whose agent was chosen (by a name, a strategy, an affinity,
or because another one refused it) need not wait behind a long task: after a quarter of a second it goes to another
agent that offers its capability and has a free slot (the less loaded of two drawn at random), never to one that it has
been with, and after the second time to the queue of its capability, where any agent with a free slot claims it. Where
no other agent offers it, it stays.
"""

from __future__ import annotations

import asyncio
import logging

from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.tasks.refused_tasks import REFUSALS
from streammesh.client.mesh import Mesh
from streammesh.routing.strategies import two_choices

#: How often, in seconds, an agent without a free slot checks its inbox, and how long a task must have waited there.
PACE = PATIENCE = 0.25
#: About how many tasks are handed on in one step.
LIMIT = 32

_log = logging.getLogger("streammesh.agent")


class TaskHandover:
    """Hands on tasks of the agent ``me`` with its ``claims``; ``moved`` counts them."""

    def __init__(self, mesh: Mesh, me: str, claims: Claimer) -> None:
        self._mesh = mesh
        self._me = me
        self._claims = claims
        self.moved = 0

    async def loop(self) -> None:
        """Check now and then while no slot is free, for ever; with a free slot this costs the server nothing."""
        while True:
            await asyncio.sleep(PACE)
            for shard in range(self._mesh.keys.shards):
                if self._claims.slots.open <= 0 and not self._claims.slots.draining:
                    await self._look(shard)

    async def _look(self, shard: int) -> None:
        keys = [self._mesh.keys.prefix(shard), self._mesh.keys.inbox(self._me, shard)]
        # Running tasks are in the inbox too, before all waiting ones.
        about = [self._me, int(PATIENCE * 1000), self._claims.slots.count + LIMIT]
        waiting = await self._mesh.store.run("inbox_hand_on", keys, about)
        if not waiting:
            return
        # Old loads would send work to agents that are full themselves.
        peers = await self._mesh.peers(fresh=True)
        moves: list[str] = []
        for entry, id, capability, refused in waiting:
            before = refused.split()
            others = [one for one in peers if capability in one.capabilities and one.willing and one.id != self._me]
            able = [one for one in others if not one.full and one.id not in before]
            if able and len(before) + 1 < REFUSALS:
                moves += (entry, id, two_choices(able).id)
            elif others:
                moves += (entry, id, "")
        if moves:
            moved = int(await self._mesh.store.run("inbox_hand_on", keys, [*about, *moves]))
            self.moved += moved
            _log.info("agent=%s has no room and handed on %d tasks", self._me, moved)
