"""Keeps an agent's view of the external storage in Redis, where `streammesh doctor` and the metrics find it."""

from __future__ import annotations

import math
import random
import time
from contextlib import suppress

from streammesh.errors import StorageUnavailable
from streammesh.store.storage.guarded_storage import CannotDelete, GuardedStorage
from streammesh.store.storage.ownership import ClaimPending
from streammesh.store.store import Store
from streammesh.text.printable import logger
from streammesh.wire.keys import Keys

#: The seconds between an agent's checks of the marker. In a large mesh, each agent checks less often.
CHECK_INTERVAL_S = 5.0
#: The seconds between probes of a storage that only refuses to delete. It may keep every probe as a version.
UNDELETABLE_PROBE_INTERVAL_S = 60.0

_log = logger("streammesh.agent")


class StorageWatch:
    """Probes the storage when the agent ``me`` starts and after every error, until the storage works again."""

    def __init__(self, store: Store, keys: Keys, storage: GuardedStorage, me: str) -> None:
        self._store = store
        self._keys = keys
        self._storage = storage
        self._me = me
        self._check_at = self._probe_at = -math.inf
        #: The current error, '' if the storage works, or None before the first probe.
        self._error: str | None = None

    @property
    def due(self) -> bool:
        """Whether the interval has passed, or a storage that worked has just failed."""
        return time.monotonic() >= self._check_at or (not self._error and self._storage.last_error is not None)

    async def check(self, live_agents: int) -> None:
        """Check the storage, and report the result."""
        pause = CHECK_INTERVAL_S * max(1.0, live_agents / 10) * random.uniform(0.6, 1.0)
        self._check_at = time.monotonic() + pause
        error = await self._current_error()
        if error:
            await self._storage.ownership.note(f"failing {self._me}", error)
        elif self._error != "":
            await self._clear_reports()
        if error and not self._error:
            _log.error("agent=%s %s", self._me, error)
        elif self._error and not error:
            _log.info("agent=%s the external storage at %s works again", self._me, self._storage.where)
        self._error = error

    async def _current_error(self) -> str:
        # A small probe can succeed while real writes fail, as on a disk that is almost full.
        recent = self._storage.last_error
        try:
            with suppress(ClaimPending):
                await self._storage.maintain()
            if recent or self._error != "":
                if time.monotonic() < self._probe_at:
                    return self._error or ""
                await self._storage.probe()
        except StorageUnavailable as error:
            if isinstance(error, CannotDelete) and self._error == str(error):
                self._probe_at = time.monotonic() + UNDELETABLE_PROBE_INTERVAL_S
            recent = error
        finally:
            if self._storage.last_error is recent:
                self._storage.last_error = None
        return str(recent or "")

    async def _clear_reports(self) -> None:
        """Remove this agent's report, and those of agents that are gone."""
        state = await self._store.command("HGETALL", self._keys.storage)
        others = set(await self._store.command("ZRANGE", self._keys.agents, 0, -1)) - {self._me}
        if stale := [name for name in state[::2] if name.startswith("failing ") and name[8:] not in others]:
            await self._store.command("HDEL", self._keys.storage, *stale)
