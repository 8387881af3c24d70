"""Holds back the tasks of paused capabilities that reach this agent.

An agent stops reading a paused queue, but not its inbox. A routed task is therefore delayed, which keeps its route.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.outcome import Outcome, RetryLater
from streammesh.agent.claiming.timing import MaintenanceWakeup
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.runtime.protected_tasks import unlisted_in
from streammesh.store.reply_listener import ended

#: A resume ends the delay early, unless this agent has exited.
PAUSED_DELAY_MS = 30_000


class PausedTasks:
    """Delays the routed tasks of the agent ``me``, and makes them due again when their capability is resumed."""

    def __init__(self, mesh: Mesh, me: str, wakeup: MaintenanceWakeup) -> None:
        self._mesh = mesh
        self._me = me
        self._wakeup = wakeup
        self.capabilities: frozenset[str] = frozenset()
        #: The capability of each delayed task, in the order of their arrival.
        self._delayed: dict[str, str] = {}
        self._waking: set[asyncio.Task[None]] = set()

    def holds(self, claim: TaskClaim) -> bool:
        """Return whether the task must wait. One that has just left its queue runs, or it would lose its position."""
        return claim.capability in self.capabilities and claim.stream == self._mesh.keys.inbox(self._me, claim.shard)

    def outcome(self, claim: TaskClaim) -> Outcome:
        """Return the outcome of a task that must wait."""

        def remember() -> None:
            self._delayed[claim.id] = claim.capability
            if claim.capability not in self.capabilities:
                self.pause(self.capabilities)

        claim.on_settled = remember
        return RetryLater("its capability is paused", PAUSED_DELAY_MS, unstarted=True)

    def pause(self, paused: frozenset[str]) -> None:
        self.capabilities = paused
        if resumed := [id for id, capability in self._delayed.items() if capability not in paused]:
            for id in resumed:
                del self._delayed[id]
            unlisted_in(self._waking, self._wake(resumed))

    async def _wake(self, ids: list[str]) -> None:
        keys = self._mesh.keys
        with suppress(MeshError):
            # The scores keep the order.
            commands = [("ZADD", keys.due(keys.shard_of(id)), "XX", n, f"task:{id}") for n, id in enumerate(ids)]
            await self._mesh.store.commands(commands)
            self._wakeup.within(0.0)

    async def close(self) -> None:
        """Cancel the background calls."""
        await ended(list(self._waking))
