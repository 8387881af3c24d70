"""Caches which capabilities have limits, for a mesh with several shards.

The script that starts a task checks its limits, and a script can access only one shard. All limits are therefore stored
in the first shard, and new tasks of a limited capability must go there too.
"""

from __future__ import annotations

import time

from streammesh.errors import StoreUnavailable
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

CACHE_TTL_S = 1.0
REFRESH_TIMEOUT_S = 0.5


class LimitedCapabilities:
    """A short-lived cache. It serves stale values while the first shard is unavailable."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._gated = keys.gated
        #: Capability -> (has limits, monotonic expiry time).
        self._cache: dict[str, tuple[bool, float]] = {}

    async def has(self, capability: str) -> bool:
        """Return True if the capability has limits or per-key fairness."""
        cached = self._cache.get(capability)
        if cached is not None:
            limited, until = cached
            if time.monotonic() < until:
                return limited
            # Concurrent callers use the stale value, so an unavailable shard does not block the other shards.
            self._cache[capability] = limited, time.monotonic() + CACHE_TTL_S
        timeout = CALL_TIMEOUT if cached is None else REFRESH_TIMEOUT_S
        try:
            found = await self._store.command(
                "HEXISTS", self._gated, capability, timeout=timeout, patient=cached is None
            )
        except StoreUnavailable:
            if cached is None:
                raise
            return cached[0]
        self._cache[capability] = bool(found), time.monotonic() + CACHE_TTL_S
        return bool(found)
