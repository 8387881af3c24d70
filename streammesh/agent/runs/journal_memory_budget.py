"""A memory budget for large journals. Activations wait for it in order of arrival."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

#: If nothing is released for this long, the current reservations stop counting. Their runs may be waiting for the first
#: run in the queue, or for a step that takes hours.
STALL_S = 5.0
#: Shorter waits are normal while journals load, and a larger budget would not end them.
WARN_AFTER_S = 1.0

_log = logging.getLogger("streammesh.agent")


class JournalMemory:
    """A budget of ``size`` bytes. A journal that is larger than the budget is admitted alone."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()
        #: The reserved bytes, and the part of them that no longer counts.
        self.reserved = self._uncounted = 0
        self._loads = 0
        self._warned = False
        #: Called when a run has to wait, and again after each release that was not enough.
        self.on_shortage: Callable[[], None] | None = None

    def can_lend(self, weight: int, reserved: int) -> bool:
        """Return whether no run waits for memory, and a holder of ``reserved`` bytes could have ``weight`` bytes."""
        others = self.reserved - reserved
        return not self._queue.locked() and (not others or others + weight <= self.size)

    async def reserve(self, weight: int) -> None:
        """Wait for ``weight`` bytes and reserve them. A cancelled call reserves nothing."""
        warning = asyncio.get_running_loop().call_later(WARN_AFTER_S, self._warn_once, weight)
        try:
            await self._reserve(weight)
        finally:
            warning.cancel()

    def _warn_once(self, weight: int) -> None:
        if not self._warned:
            self._warned = True
            _log.warning(
                "runs are waiting for memory: one needs %.1f MiB, and active runs hold %.1f of this agent's %.1f MiB "
                "for long journals and large values; to run more together, raise Agent(journal_budget=…) and allow "
                "about six times that in memory",
                *(size / 2**20 for size in (weight, self.reserved, self.size)),
            )

    async def _reserve(self, weight: int) -> None:
        async with self._queue:
            while (counted := self.reserved - self._uncounted) and counted + weight > self.size:
                self._released.clear()
                if self.on_shortage is not None:
                    self.on_shortage()
                try:
                    async with asyncio.timeout(STALL_S):
                        await self._released.wait()
                except TimeoutError:
                    if not self._loads and not self._released.is_set():
                        self._uncounted = self.reserved
            self.reserved += weight

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Mark a download of large values. A slow download is not a stall, and more runs would only slow it further."""
        self._loads += 1
        try:
            yield
        finally:
            self._loads -= 1
        # The holder's work starts only now, so restart the wait for a stall.
        self._released.set()

    def grow(self, weight: int) -> None:
        """Add to a reservation without waiting, because holders that wait for each other would deadlock."""
        self.reserved += weight

    def release(self, weight: int) -> None:
        self.reserved -= weight
        self._uncounted = min(self._uncounted, self.reserved)
        self._released.set()
