"""Watches the streams that have had no work for a while, so that claims, renewals and sweeps can leave them out.

Settled entries are deleted, so a stream with anything to claim, renew or take over is not empty. A plain XREAD from the
start of the quiet streams therefore returns as soon as one of them matters again, even if it did not exist before.
Unlike a group read, it assigns nothing to this agent, so it can stay blocked while all slots are busy.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence

from streammesh.agent.claiming.claimer import Claimer
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError

#: With this many capabilities and workflows or fewer, naming all streams costs less than another connection.
FEW_NAMES = 16
#: How long a stream stays active after its last entry. Each change makes every agent send its quiet streams again.
ACTIVE_FOR_S = 60.0
#: The length of one read, and the pause before the first, in which the first claim checks every wait queue.
WATCH_S, FIRST_WATCH_S = 5.0, 1.0

_log = logging.getLogger("streammesh.agent")


class QuietStreams:
    """The watch of the agent ``me`` over the streams of ``claimers`` in one shard."""

    def __init__(self, mesh: Mesh, me: str, claimers: Sequence[Claimer], shard: int) -> None:
        self._store = mesh.store
        self._me = me
        self._claimers = claimers
        self._shard = shard
        self._link = mesh.store.link(f"watch-{shard}", mesh.keys.owner(me))

    async def loop(self) -> None:
        """Watch until cancelled. While there is no watch, every stream is active."""
        await asyncio.sleep(FIRST_WATCH_S)
        try:
            while True:
                try:
                    await self._watch()
                except MeshError as error:
                    # For example, a key has the wrong type. The claim script reports that and serves the others.
                    _log.debug("agent=%s reads all its streams for a while: %s", self._me, error)
                    self._activate_all()
                    await asyncio.sleep(ACTIVE_FOR_S)
        finally:
            self._activate_all()
            await self._link.close()

    async def _watch(self) -> None:
        shard, since = self._shard, time.monotonic() - ACTIVE_FOR_S
        quiet = [stream for claimer in self._claimers for stream in claimer.shards[shard].quieten(since)]
        if not quiet:
            await asyncio.sleep(WATCH_S)
            return
        command = ["XREAD", "COUNT", 1, "BLOCK", int(WATCH_S * 1000), "STREAMS", *quiet, *(["0"] * len(quiet))]
        reply = await self._store.command(*command, link=self._link, timeout=WATCH_S + 3)
        found = {stream for stream, _ in reply or ()}
        for claimer in self._claimers:
            if own := found & claimer.lanes.quiet(shard):
                await claimer.open_lanes(shard, own)
                claimer.shards[shard].saw(own)
                claimer.wake(shard)

    def _activate_all(self) -> None:
        for claimer in self._claimers:
            claimer.lanes.set_quiet(self._shard, frozenset())
            claimer.wake(self._shard)
