"""Which capabilities have limits, for a mesh with several shards.

The script that starts a task asks its limits, and a script sees one shard: all limits live in the first one. So do new
tasks of these capabilities.
"""

from __future__ import annotations

import time

from streammesh.errors import StoreUnavailable
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: Seconds for which an answer of the server is believed, and those that it may take.
FRESH, PATIENCE = 1.0, 0.5


class LimitedCapabilities:
    """Knows them as they were a second ago at most, or when the first shard was last there."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._gated = keys.gated
        #: Capability -> whether it has limits, and until when that is believed (monotonic).
        self._known: dict[str, tuple[bool, float]] = {}

    async def has(self, capability: str) -> bool:
        """Whether a capability has limits, or keys that take turns."""
        known = self._known.get(capability)
        if known is not None:
            limited, until = known
            if time.monotonic() < until:
                return limited
            # All others go on with what is known: a shard that is away holds up no other one.
            self._known[capability] = limited, time.monotonic() + FRESH
        patience = CALL_TIMEOUT if known is None else PATIENCE
        try:
            found = await self._store.command(
                "HEXISTS", self._gated, capability, timeout=patience, patient=known is None
            )
        except StoreUnavailable:
            if known is None:
                raise
            return known[0]
        self._known[capability] = bool(found), time.monotonic() + FRESH
        return bool(found)
