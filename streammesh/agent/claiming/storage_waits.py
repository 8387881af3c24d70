"""Keeps work that waits for the storage from occupying the slots, and limits the memory of that work.

Finished work must not run again, so the agent keeps its result for as long as the storage is unavailable.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from streammesh.agent.claiming.claimed_entry import Claim
from streammesh.agent.claiming.slots import Slots

#: Work frees its slot after it has waited for this long.
FREE_SLOT_AFTER_S = 1.0
#: The agent starts no work of a capability or workflow whose waiting values have at least this size.
MAX_WAITING_BYTES = 32 * 1024 * 1024


class StorageWaits:
    """The claims of one pool of ``slots`` that wait for the storage."""

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        #: The claims that have freed their slots, with the bytes that each keeps in memory.
        self.claims: dict[Claim, int] = {}
        #: The capabilities or workflows that have reached `MAX_WAITING_BYTES`, and a callback for changes.
        self.withheld: frozenset[str] = frozenset()
        self.on_change: Callable[[], None] | None = None

    @contextmanager
    def waiting(self, claim: Claim, size: int) -> Iterator[None]:
        """Free the slot of ``claim`` if the block takes long, and occupy one again afterwards, even if none is free."""
        timer = asyncio.get_running_loop().call_later(FREE_SLOT_AFTER_S, self._free_slot, claim, size)
        try:
            yield
        finally:
            timer.cancel()
            if self.claims.pop(claim, None) is not None:
                self._slots.free -= 1
                self._update()

    def _free_slot(self, claim: Claim, size: int) -> None:
        self.claims[claim] = size
        self._update()
        self._slots.release()

    def _update(self) -> None:
        sizes = Counter[str]()
        for claim, size in self.claims.items():
            sizes[claim.capability] += size
        before = self.withheld
        self.withheld = frozenset(name for name, size in sizes.items() if size >= MAX_WAITING_BYTES)
        if self.withheld != before and self.on_change is not None:
            self.on_change()
