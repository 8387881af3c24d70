"""Decides which commits may use the headroom of a full server. The others wait in the agent, with their step results.

A commit that ends a run always passes. Under high pressure, a run needs a turn (`memory_turns`).
Each run also has an allowance, so that a run that never ends leaves room for the others.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter, defaultdict
from functools import partial

from streammesh.agent.claiming.claimed_entry import RunClaim
from streammesh.agent.claiming.memory_turns import take_turns
from streammesh.agent.claiming.slots import Slots
from streammesh.client.mesh import Mesh
from streammesh.runs.run_store import Commit
from streammesh.store.batcher import Batch
from streammesh.store.headroom import Pressure
from streammesh.store.storage.checked_references import kept_bytes

#: The approximate bytes that Redis needs for a record or an effect, apart from its content.
ITEM_BYTES = 200
#: How often a run asks for a turn, and how often it checks for room.
TURN_INTERVAL_S, RETRY_INTERVAL_S = 0.1, 1.0

_ENDS = ("succeeded", "failed", "cancelled", "stuck")
_log = logging.getLogger("streammesh.agent")


class CommitThrottle:
    """The throttle of the agent ``me``, whose runs occupy ``slots``."""

    def __init__(self, mesh: Mesh, me: str, slots: Slots) -> None:
        self._mesh = mesh
        self._me = me
        self._slots = slots
        #: For each shard, the bytes that each run has added under high pressure.
        self._added = defaultdict[int, Counter[str]](Counter)
        self._asking: dict[int, Batch[str, bool | None]] = {}
        self._warned_at = -math.inf

    async def admits(self, claim: RunClaim, commit: Commit) -> bool:
        """Return whether a refused commit may use the headroom. Before it returns False, this waits briefly."""
        added = self._added[claim.shard]
        if commit.then in _ENDS or (commit.then == "again" and len(commit.records) == 1 and commit.weight < 4096):
            added.pop(commit.id, None)
            return True
        # A draining agent must not lose finished steps. A commit without records only reads or parks.
        if self._slots.draining or (not commit.records and commit.weight < 4096):
            return True
        prefix = self._mesh.keys.prefix(claim.shard)
        usage = await self._mesh.store.headroom(prefix).measure()
        size = commit.weight + ITEM_BYTES * (len(commit.records) + len(commit.effects))
        size += sum(kept_bytes(record) - len(record) for record in commit.records)
        if usage.pressure == Pressure.LOW:
            added.clear()
        elif usage.pressure == Pressure.EXHAUSTED:
            return await self._wait(commit)
        elif added[commit.id] > usage.allowance:
            await take_turns(self._mesh.store, prefix, self._me, usage, [f"-{commit.id}"])
            return await self._wait(commit)
        elif await self._has_turn(claim, commit.id):
            added[commit.id] += size
        else:
            return False
        usage.add(size)
        return True

    async def _ask(self, shard: int, runs: list[str]) -> list[bool | None]:
        """Return whether each run has a turn, or None if turns no longer apply."""
        store, prefix = self._mesh.store, self._mesh.keys.prefix(shard)
        usage = await store.headroom(prefix).check()
        if usage is None or usage.pressure != Pressure.HIGH:
            return [None] * len(runs)
        granted = (await take_turns(store, prefix, self._me, usage, (f"?{run}" for run in runs))).granted
        return [run in granted for run in runs]

    async def _has_turn(self, claim: RunClaim, run: str) -> bool:
        """Wait for a turn. Return False if the pressure has changed or the agent drains."""
        if claim.shard not in self._asking:
            self._asking[claim.shard] = Batch(partial(self._ask, claim.shard))
        while (verdict := await self._asking[claim.shard].put(run)) is False and not self._slots.draining:
            # All waiters wake together, and share a call.
            await self._sleep(TURN_INTERVAL_S - time.monotonic() % TURN_INTERVAL_S)
        return bool(verdict)

    async def _sleep(self, seconds: float) -> None:
        """Free the run's slot meanwhile, because the runs that have a turn need it."""
        self._slots.release()
        try:
            await asyncio.sleep(seconds)
        finally:
            self._slots.free -= 1

    async def _wait(self, commit: Commit) -> bool:
        """Wait for room. Return True if the commit's reply would show that the run was lost or cancelled."""
        if time.monotonic() - self._warned_at > 60.0:
            self._warned_at = time.monotonic()
            line = "agent=%s run=%s waits, because Redis is full; raise maxmemory, free memory or cancel the run"
            _log.warning(line, self._me, commit.id)
        await self._sleep(RETRY_INTERVAL_S)
        keys = self._mesh.keys
        owner, newest = await self._mesh.store.commands(
            [("HMGET", keys.run(commit.id), "state", "agent", "attempt"), ("LINDEX", keys.journal(commit.id), -1)]
        )
        return owner != ["running", self._me, str(commit.attempt)] or str(newest).startswith('{"what":"cancel"')
