"""Keeps large runs active between slow results, because each wake-up would cost time in proportion to their size.

Such a run only borrows its slot and its memory. It parks as soon as other work needs either.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from streammesh.agent.claiming.slots import Slots
from streammesh.agent.runs.journal_memory_budget import JournalMemory

#: A run is large if its journal records and asyncio tasks add up to this number.
LARGE_RUN_ITEMS = 500
#: A large run waits this long for each item, which is about 100 times as long as the replay of an item takes.
WAIT_PER_ITEM_S, MAX_WAIT_S = 0.005, 20.0


class LargeRuns:
    """The large runs that wait for a result in one of ``slots``. Unless ``enabled`` is set, none may wait."""

    def __init__(self, slots: Slots, memory: JournalMemory, *, enabled: bool) -> None:
        self._slots = slots
        self._enabled = enabled
        #: The functions that wake the waiting runs, starting with the run that has waited longest.
        self.waiting: list[Callable[[], None]] = []
        memory.on_shortage = self.park_one

    @property
    def admits(self) -> bool:
        """Whether a run may wait, as far as the slots are concerned."""
        return self._enabled and self._slots.open > 0 and not self._slots.draining

    async def wait(self, wait: Callable[[float], Awaitable[bool]], wake: Callable[[], None], items: int) -> bool:
        """Wait for an event of a run with this many ``items``. Return False if the run has to park."""
        self.waiting.append(wake)
        try:
            return await wait(min(MAX_WAIT_S, items * WAIT_PER_ITEM_S)) and wake in self.waiting
        finally:
            if wake in self.waiting:
                self.waiting.remove(wake)

    def park_one(self) -> None:
        """Make the run that has waited longest park, if there is one."""
        if self.waiting:
            self.waiting.pop(0)()

    def park_all(self) -> None:
        while self.waiting:
            self.park_one()
