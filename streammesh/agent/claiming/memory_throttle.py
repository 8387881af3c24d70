"""Limits what a claim loop starts while its server is full, so that accepted work stays within the headroom.

Finished work is always settled, so the way to stop the growth is to start nothing. Under high pressure, runs take turns
(`lua/memory_turns.lua`), and a capability whose tasks keep failing backs off, because each failure stores a traceback.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from streammesh.agent.claiming.claim_order import ReadOrder
from streammesh.agent.claiming.claimed_entry import Claim, RunClaim
from streammesh.agent.claiming.memory_turns import take_turns
from streammesh.agent.claiming.outcome import Complete, Dead, Fail, Outcome
from streammesh.store.headroom import HeadroomUse, Pressure
from streammesh.store.store import Store

#: The range of the pause between two polls that find nothing.
MIN_POLL_S, MAX_POLL_S = 0.01, 0.5
#: The range of a capability's backoff, which doubles with each failure in a row.
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.1, 60.0

_WARNINGS = {
    Pressure.HIGH: "Redis is full and short of headroom, so only a few runs continue at a time",
    Pressure.EXHAUSTED: "Redis is full and has no headroom left, so queued work waits",
}
_log = logging.getLogger("streammesh.agent")


class Grant(NamedTuple):
    """A claim from ``order`` takes the ``picked`` (stream, entry) pairs, and ``more`` entries in queue order."""

    order: ReadOrder
    picked: Sequence[tuple[str, str]] = ()
    more: int = 0


class MemoryThrottle:
    """The throttle of one claim loop of the agent ``me``. It exists only while the shard with ``prefix`` is full."""

    def __init__(self, store: Store, prefix: str, me: str) -> None:
        self._store = store
        self._prefix = prefix
        self._me = me
        self._pause = MIN_POLL_S
        #: For each stream with failures in a row: the backoff in seconds, and the monotonic time at which it ends.
        self._backoffs: dict[str, tuple[float, float]] = {}
        #: Whether the latest claim had only tasks without a run. Those need no turn.
        self._needs_no_turn = True
        self._warned = Pressure.LOW
        self._usage = HeadroomUse(None)

    async def pressure(self) -> Pressure | None:
        """Return the pressure, or None if the server is no longer full."""
        usage = await self._store.headroom(self._prefix).check()
        if usage is None:
            return None
        self._usage = usage
        if usage.pressure > self._warned:
            self._warned = usage.pressure
            advice = "raise maxmemory or free memory; run `streammesh doctor`"
            _log.warning("agent=%s %s; %s", self._me, _WARNINGS[usage.pressure], advice)
        return usage.pressure

    async def grant(self, order: ReadOrder, slots: int) -> Grant:
        """Choose what to claim under high pressure."""
        now = time.monotonic()
        order = order.only(stream for stream in order.streams if self._backoffs.get(stream, (0, now))[1] <= now)
        turns = await take_turns(self._store, self._prefix, self._me, self._usage, (), order.streams, slots)
        return Grant(order, turns.picked, max(turns.free, int(self._needs_no_turn)))

    async def claimed(self, claims: Sequence[Claim]) -> None:
        """Give turns to the runs of the claims that were made under high pressure."""
        runs = [held.id[4:] if isinstance(held, RunClaim) else held.fields.get("run") for held in claims]
        if claims:
            self._pause, self._needs_no_turn = MIN_POLL_S, not any(runs)
        if any(runs):
            await take_turns(self._store, self._prefix, self._me, self._usage, (f"+{run}" for run in runs if run))

    def next_pause(self) -> float:
        """Return the seconds to wait after a poll that found nothing."""
        self._pause = min(MAX_POLL_S, 1.5 * self._pause)
        return self._pause

    def settled(self, outcomes: Iterable[tuple[Claim, Outcome]]) -> None:
        """Update the backoffs."""
        for held, outcome in outcomes:
            if isinstance(outcome, Fail | Dead):
                backoff = min(MAX_BACKOFF_S, 2 * self._backoffs.get(held.stream, (MIN_BACKOFF_S / 2, 0))[0])
                self._backoffs[held.stream] = backoff, time.monotonic() + backoff
            elif isinstance(outcome, Complete):
                self._backoffs.pop(held.stream, None)
