"""The peers that an agent suspects, by their heartbeats: one small read in each interval between its own.

Suspicion is for routing alone: a suspect gets no directed work. Only its lease decides whether its work moves, and
never an agent that has just stood still itself.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping

from streammesh.agent.claiming.upkeep_counters import Counters
from streammesh.client.mesh import Mesh
from streammesh.registry.peer_suspicion import FailureDetector, SelfHealth

_log = logging.getLogger("streammesh.agent")


class DetectionLoop:
    """The knowledge of the agent ``me`` about the heartbeats of all others. ``lease`` in seconds: it beats four times
    in one."""

    def __init__(self, mesh: Mesh, me: str, lease: float, counters: Counters) -> None:
        self._mesh = mesh
        self._me = me
        self._beat = lease / 4
        self.health = SelfHealth(self._beat, self._beat)
        self.suspicion = FailureDetector(self._beat, self.health)
        self._counters = counters
        #: The ids of the agents in the registry at the last check, this one among them.
        self.live: tuple[str, ...] = ()

    async def loop(self) -> None:
        """Check once in a beat, for ever; in large meshes less often, so that the sum of all checks does not grow as a
        square."""
        mesh, failures = self._mesh, self._counters.failed_beats
        mesh.roster.doubt = self.suspicion.why
        interval = self._beat
        while True:
            await asyncio.sleep(interval)
            self.health.ticked(time.monotonic(), interval)
            interval = self._beat * max(1.0, len(self.live) / 100)
            if failures < (failures := self._counters.failed_beats):
                self.health.stumbled()
            clock, scored = await mesh.store.commands([("TIME",), ("ZRANGE", mesh.keys.agents, 0, -1, "WITHSCORES")])
            self.look(
                dict(zip(scored[::2], map(float, scored[1::2]), strict=True)), int(clock[0]) + int(clock[1]) / 1e6
            )

    def look(self, beats: Mapping[str, float], now: float) -> None:
        """``beats``: when each agent beat last, in ms by the server's clock; ``now`` is that clock in seconds."""
        for gone in set(self.live).difference(beats):
            self.suspicion.forget(gone)
            self._mesh.edges.forget(gone)
        self.live = tuple(beats)
        for id, at in beats.items():
            if id != self._me:
                known = self._mesh.roster.get(id)
                self.suspicion.heard(id, at / 1000, known.lease / 4 if known else None)
        resting = self._mesh.edges.resting(time.monotonic())
        for id in beats:
            self.suspicion.broken(id, id in resting)
        was_held = self.suspicion.held
        said = self.suspicion.judge(now)
        for id, reason in said.suspected.items():
            _log.info("agent=%s suspects %s: %s", self._me, id, reason)
        for id in said.cleared:
            _log.info("agent=%s no longer suspects %s", self._me, id)
        if said.held and not was_held:
            _log.warning(
                "agent=%s most of %d agents look late at once: nobody is suspected for it", self._me, len(beats)
            )
