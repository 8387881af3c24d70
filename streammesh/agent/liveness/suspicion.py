"""Tracks which peers are late with their heartbeats, using one small read per heartbeat interval.

Suspicion only affects routing: a suspect receives no directed work. Its work moves only when its lease expires, and an
agent that has just stalled never makes that decision.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping

from streammesh.agent.claiming.counters import UpkeepCounters
from streammesh.client.mesh import Mesh
from streammesh.registry.peer_suspicion import FailureDetector, SelfHealth

_log = logging.getLogger("streammesh.agent")


class DetectionLoop:
    """Feeds peers' heartbeat times to the failure detector of the agent ``me``. ``lease`` is in seconds."""

    def __init__(self, mesh: Mesh, me: str, lease: float, counters: UpkeepCounters) -> None:
        self._mesh = mesh
        self._me = me
        self._beat = lease / 4
        self.health = SelfHealth(self._beat, self._beat)
        self.suspicion = FailureDetector(self._beat, self.health)
        self._counters = counters
        #: The IDs of the registered agents at the last check, including this agent.
        self.live: tuple[str, ...] = ()

    async def loop(self) -> None:
        """Check once per heartbeat interval, or less often in large meshes so that the total cost stays linear."""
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
        """Update suspicions from each agent's last heartbeat (server time in ms). ``now`` is server time in seconds."""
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
        verdict = self.suspicion.judge(now)
        for id, reason in verdict.suspected.items():
            _log.info("agent=%s suspects %s: %s", self._me, id, reason)
        for id in verdict.cleared:
            _log.info("agent=%s no longer suspects %s", self._me, id)
        if verdict.held and not was_held:
            _log.warning(
                "agent=%s most of %d agents appear late at the same time, so none is suspected", self._me, len(beats)
            )
