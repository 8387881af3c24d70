"""Measures how far a full server is past its memory limit.

Redis refuses a script without ``allow-oom`` while it is full. Nothing is measured before such a refusal. Accepted work
then continues in the *headroom* above the limit: normally in the lower half, and sparingly in the upper half.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from typing import Any

from streammesh.errors import ServerFull
from streammesh.store.batcher import Batch

#: The headroom as a share of `maxmemory`, and its minimum. Hosted servers often keep a third of `maxmemory` free.
HEADROOM_SHARE, MIN_HEADROOM_BYTES = 0.25, 8 * 1024 * 1024
#: The headroom that is assumed if the server hides its memory use.
ASSUMED_HEADROOM_BYTES = 64 * 1024 * 1024
#: How often an agent checks whether the server is still full.
RECHECK_INTERVAL_S = 0.25
#: A process that has not measured for this long forgets what it has seen.
FORGET_AFTER_S = 10.0


class Pressure(IntEnum):
    """How much of the headroom is in use."""

    #: Less than half. Accepted work runs as usual.
    LOW = 1
    #: More than half, or an unknown amount. Only a few runs continue, so that they finish instead of all growing.
    HIGH = 2
    #: All of it. Agents start no work.
    EXHAUSTED = 3


@dataclass(slots=True)
class HeadroomUse:
    """The bytes that a full server uses, or None if it hides them. Writers add what they are about to write.

    ``lowest`` is the least that it has used since it became full. ``limit`` is `maxmemory`, or else ``lowest``.
    """

    used: int | None
    limit: int = 0
    lowest: int = 0

    @property
    def headroom(self) -> int:
        return (
            ASSUMED_HEADROOM_BYTES if self.used is None else max(MIN_HEADROOM_BYTES, int(self.limit * HEADROOM_SHARE))
        )

    @property
    def share(self) -> float:
        """The share of the headroom that is in use."""
        return 0.5 if self.used is None else (self.used - self.limit) / self.headroom

    @property
    def allowance(self) -> int:
        """The bytes that one run or one attempt may add under high pressure."""
        return self.headroom // 8

    @property
    def room_for_due_tasks(self) -> int:
        """The bytes that delayed tasks may add by entering their queues. See `due_fire.lua`."""
        if self.pressure == Pressure.EXHAUSTED:
            return -1
        return self.allowance // 2 if self.pressure == Pressure.LOW else 0

    @property
    def pressure(self) -> Pressure:
        if self.used is None:
            return Pressure.HIGH
        # A server may be found beyond its headroom, as when its limit is lowered. Work that frees memory must go on.
        if self.used > max(self.limit + self.headroom, self.lowest + max(self.allowance, MIN_HEADROOM_BYTES // 2)):
            return Pressure.EXHAUSTED
        return Pressure.HIGH if self.share > 0.5 else Pressure.LOW

    def add(self, size: int) -> None:
        """Count a write, because concurrent writers share one measurement."""
        if self.used is not None:
            self.used += size


class Headroom:
    """The headroom of one shard's server. ``info`` sends it INFO, and ``note`` runs `memory_note` in the shard."""

    def __init__(self, info: Callable[[], Awaitable[Any]], note: Callable[..., Awaitable[Any]]) -> None:
        self._info = info
        self._note = note
        self._lowest = math.inf
        self._measured_at = self._checked_at = -math.inf
        self.measure = partial(Batch(self._measure_for).put, None)

    async def _measure_for(self, callers: list[None]) -> list[HeadroomUse]:
        reply = await self._info()
        lines = (line.partition(":") for line in reply.splitlines()) if isinstance(reply, str) else ()
        info = {name: int(value) for name, _, value in lines if value.isdecimal()}
        if "used_memory" not in info:
            return [HeadroomUse(None)] * len(callers)
        # Redis does not count the buffers of replicas and of the AOF toward its limit.
        used, now = info["used_memory"] - info.get("mem_not_counted_for_evict", 0), time.monotonic()
        self._lowest = lowest = int(min(used, self._lowest if now - self._measured_at < FORGET_AFTER_S else used))
        self._measured_at = now
        return [HeadroomUse(used, info.get("maxmemory") or lowest, lowest)] * len(callers)

    async def check(self) -> HeadroomUse | None:
        """Measure for an agent. Return None if the server is no longer full."""
        if time.monotonic() - self._checked_at < RECHECK_INTERVAL_S:
            return await self.measure()
        try:
            await self._note([""])
        except ServerFull:
            usage = await self.measure()
        else:
            self._lowest = math.inf
            return None
        if usage.used is not None:
            # Agents share the lowest use. Otherwise each new process would grant itself more memory.
            lowest = await self._note([usage.lowest], when_full="write")
            self._lowest = min(self._lowest, lowest)
        self._checked_at = time.monotonic()
        return await self.measure()
