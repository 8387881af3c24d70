"""Tracks which of an agent's capabilities are paused.

Operator commands and heartbeats both read that from Redis, on separate connections, so their replies can overtake each
other. The read that started last wins, because it has seen every change that caused an earlier read.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence

from streammesh.registry.registry import Registry


class Pauses:
    """Passes pauses on to ``listeners``. ``capabilities`` may change while the agent runs."""

    def __init__(
        self, registry: Registry, capabilities: Collection[str], listeners: Sequence[Callable[[frozenset[str]], None]]
    ) -> None:
        self._registry = registry
        self._capabilities = capabilities
        self._listeners = listeners
        self._paused: frozenset[str] = frozenset()
        self._asked_at = -math.inf

    async def refresh(self) -> None:
        """Read the paused capabilities from Redis, and apply them."""
        asked_at = time.monotonic()
        self.update(await self._registry.paused(self._capabilities), asked_at)

    def update(self, paused: frozenset[str], asked_at: float) -> None:
        """Apply the reply to a read that started at the monotonic time ``asked_at``, unless it is outdated."""
        if asked_at >= self._asked_at:
            self._paused, self._asked_at = paused, asked_at
            self.apply()

    def apply(self) -> None:
        """Pass on the current state. Call this after adding a capability, because claimers ignore unknown names."""
        for listener in self._listeners:
            listener(self._paused)
