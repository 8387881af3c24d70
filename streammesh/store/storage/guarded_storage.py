"""The storage as a mesh uses it. Every call checks the marker, so a wrong or unmounted storage is never "empty"."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import TypeVar

from streammesh.errors import MeshError, StorageUnavailable
from streammesh.store.lenient_replies import number
from streammesh.store.storage.external_storage import REPLICA_LAG_S, Content, ExternalStorage, RunQuery, StoredObject
from streammesh.store.storage.ownership import ClaimPending, StorageAccess, StorageOwnership
from streammesh.store.storage.timeouts import TimedStorage
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: For how many seconds a check of the marker lets new calls start. Their outcome needs a later check.
TRUSTED_S = 10.0
#: A replica that has lost its connection lags the most, so it counts for this many seconds after it was last seen.
REPLICA_MEMORY_S = 3600.0
_PROBE = "probe/object"
_T = TypeVar("_T")


class CannotDelete(StorageUnavailable):
    """The storage has passed every part of a probe except the deletion."""


class GuardedStorage(ExternalStorage):
    """``backend``, with timeouts and ownership checks. A ``read_only`` client writes nothing to Redis."""

    def __init__(self, backend: ExternalStorage, store: Store, *, read_only: bool, embedded: bool) -> None:
        super().__init__(backend.url, backend.where, backend.namespace)
        self.backend, self.indexed = backend, backend.indexed
        #: The storage without ownership checks.
        self.unguarded = TimedStorage(backend, store.patience)
        self.ownership = StorageOwnership(self.unguarded, store, read_only=read_only, embedded=embedded)
        #: The latest error. The agent's watch takes it and resets this.
        self.last_error: StorageUnavailable | None = None
        self._store = store
        self._read_only = read_only
        #: Concurrent calls share one check.
        self._checking = asyncio.Lock()
        #: The monotonic time at which the last successful check began, and its result.
        self._checked: tuple[float, StorageAccess] = -math.inf, StorageAccess.READ
        #: The monotonic time at which the last failed check ended, the access that it needed, and its error.
        self._failed: tuple[float, StorageAccess, StorageUnavailable] | None = None

    async def verify(self, *, owner: bool = False) -> None:
        async with self._counting_errors():
            await self._check(StorageAccess.OWN if owner else StorageAccess.READ, TRUSTED_S)

    async def put(self, key: str, data: Content, *, replace: bool = True) -> None:
        need = StorageAccess.ADD if key.startswith("values/") else StorageAccess.OWN
        async with self._counting_errors():
            await self._check(need, TRUSTED_S)
            await self.unguarded.put(key, data, replace=replace)
            await self._check(need)
            # The check may have waited for Redis, while the storage got its volume back and hid the new object.
            if not await self.unguarded.exists(key):
                raise self.unavailable(
                    f"{key} disappeared after it was written; check that the storage volume is mounted"
                )

    async def read(self, key: str, start: int = 0) -> AsyncGenerator[bytes, None] | None:
        async def counted(blocks: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
            async with self._counting_errors(), aclosing(blocks):
                async for block in blocks:
                    yield block

        async with self._counting_errors():
            await self._check(StorageAccess.READ, TRUSTED_S)
            blocks = await self.unguarded.read(key, start)
            if blocks is None:
                await self._check(StorageAccess.READ)
                # The storage may have come back just before the check.
                blocks = await self.unguarded.read(key, start)
            if blocks is None:
                await self._check(StorageAccess.READ)
        return None if blocks is None else counted(blocks)

    async def exists(self, key: str) -> bool:
        async with self._counting_errors():
            await self._check(StorageAccess.READ, TRUSTED_S)
            found = await self.unguarded.exists(key)
            await self.ownership.require_marker()
        return found

    async def delete(self, key: str) -> None:
        async with self._counting_errors():
            await self._check(StorageAccess.OWN, TRUSTED_S)
            await self.unguarded.delete(key)
            await self._confirm(StorageAccess.OWN)

    def list(self, folder: str, starts: Collection[str] = ("",)) -> AsyncIterator[StoredObject]:
        return self._listed(self.unguarded.list(folder, starts))

    def find(self, query: RunQuery) -> AsyncIterator[tuple[str, str | None]]:
        return self._listed(self.unguarded.find(query))

    async def _listed(self, items: AsyncIterator[_T]) -> AsyncIterator[_T]:
        async with self._counting_errors():
            await self._check(StorageAccess.READ, TRUSTED_S)
            async for found in items:
                yield found
            await self._confirm(StorageAccess.READ)

    async def lag(self) -> float:
        """Redis has the time at which any process last saw an asynchronous replica."""
        if not self.indexed:
            return 0.0
        age = time.time() - number(await self._store.command("HGET", Keys(self.namespace).storage, "replica"))
        if abs(age) > REPLICA_MEMORY_S / 2:
            async with self._counting_errors():
                if await self.unguarded.lag():
                    await self.ownership.note("replica", str(int(time.time())))
                    return REPLICA_LAG_S
        return REPLICA_LAG_S if abs(age) < REPLICA_MEMORY_S else 0.0

    async def remove_remains(self, folders: Iterable[str]) -> None:
        async with self._counting_errors():
            await self._check(StorageAccess.OWN, TRUSTED_S)
            await self.unguarded.remove_remains(folders)

    async def maintain(self) -> None:
        """Do an agent's share: create or update the marker, reject the claim of a copy of Redis, and note a replica."""
        async with self._counting_errors():
            await self._check(StorageAccess.OWN, agent=True)
        await self.lag()

    async def probe(self) -> None:
        """Put, get, list and delete a small object. The error names the call that failed."""
        storage = self.unguarded
        # All processes use one key, so that a crash leaves nothing that the next probe does not delete.
        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "put": lambda: storage.put(_PROBE, b"probe\n"),
            "get": lambda: storage.get(_PROBE),
            "list": lambda: anext(storage.list("probe"), None),
            "delete": lambda: storage.delete(_PROBE),
        }
        async with self._counting_errors():
            await self._check(StorageAccess.READ)
            for name, call in calls.items():
                try:
                    await call()
                except StorageUnavailable as error:
                    kind = CannotDelete if name == "delete" else StorageUnavailable
                    raise kind(f"the {name.upper()} request of the storage check failed: {error}") from None

    async def _confirm(self, need: StorageAccess) -> None:
        """Raise StorageUnavailable unless the call that has just ended reached the mesh's storage."""
        # A check can wait for Redis for so long that the right storage is back when it reads the marker.
        await self.ownership.require_marker()
        await self._check(need)

    async def _check(self, need: StorageAccess, max_age: float = 0.0, *, agent: bool = False) -> None:
        """Raise StorageUnavailable unless a check that began at most ``max_age`` seconds ago has granted ``need``."""
        called = time.monotonic()
        if self._granted(need, called - max_age):
            return
        async with self._checking:
            if not agent and self._granted(need, called - max_age):
                return
            if self._failed and self._failed[0] > called and self._failed[1] <= need:
                raise type(self._failed[2])(str(self._failed[2]))
            began = time.monotonic()
            try:
                self._checked = began, await self.ownership.check(need, agent=agent)
            except StorageUnavailable as error:
                self._failed = time.monotonic(), need, error
                self._checked = -math.inf, StorageAccess.READ
                raise

    def _granted(self, need: StorageAccess, since: float) -> bool:
        return self._checked[0] > since and self._checked[1] >= need

    @asynccontextmanager
    async def _counting_errors(self) -> AsyncIterator[None]:
        try:
            yield
        except ClaimPending:
            raise
        except StorageUnavailable as error:
            # The error of a nested read passes through the write that it feeds.
            if error is not self.last_error and not self._read_only:
                self.last_error = error
                with suppress(MeshError):
                    key = Keys(self.namespace).storage
                    await self._store.command("HINCRBY", key, "errors", 1, patient=False)
            raise
