"""A memory budget for large journals: an activation waits until there is room, first come, first served."""

from __future__ import annotations

import asyncio

#: Seconds without anybody leaving after which those inside count no more: they may wait for the first in line, or for a
#: step that takes hours.
PATIENCE = 5.0


class JournalMemory:
    """Room for ``size`` bytes. A journal that is larger than that enters alone."""

    def __init__(self, size: int) -> None:
        self.size = size
        #: Held by the first in line.
        self._door = asyncio.Lock()
        self._left = asyncio.Event()
        #: Bytes that are in use, and those of them that count no more.
        self.taken = self._lasting = 0

    async def enter(self, weight: int) -> None:
        """Wait for room for ``weight`` bytes, and take it; a cancelled call has taken none."""
        async with self._door:
            while (counted := self.taken - self._lasting) and counted + weight > self.size:
                self._left.clear()
                try:
                    async with asyncio.timeout(PATIENCE):
                        await self._left.wait()
                except TimeoutError:
                    self._lasting = self.taken
            self.taken += weight

    def leave(self, weight: int) -> None:
        """Give back the room."""
        self.taken -= weight
        self._lasting = min(self._lasting, self.taken)
        self._left.set()
