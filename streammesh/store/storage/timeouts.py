"""Ends calls to a storage that has stopped answering. A transfer that makes progress has no time limit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable
from contextlib import aclosing, asynccontextmanager, suppress
from itertools import islice
from typing import TypeVar

from streammesh.errors import StorageUnavailable
from streammesh.store.storage.external_storage import MARKER, Content, ExternalStorage, RunQuery, StoredObject

_T = TypeVar("_T")
#: The shortest timeout in seconds. The first S3 request also needs a TLS handshake and may have to fetch credentials.
MIN_TIMEOUT_S = 3.0
#: The timeout of a caller that has unlimited patience, such as an agent.
DEFAULT_TIMEOUT_S = 10.0


class TimedStorage(ExternalStorage):
    """Raises `StorageUnavailable` if ``backend`` is silent for ``patience`` seconds."""

    def __init__(self, backend: ExternalStorage, patience: float | None) -> None:
        super().__init__(backend.url, backend.where, backend.namespace)
        self.backend = backend
        self._timeout = DEFAULT_TIMEOUT_S if patience is None else max(patience, MIN_TIMEOUT_S)

    async def put(self, key: str, data: Content, *, replace: bool = True) -> None:
        # An upload does not report its progress, so a small read finds out whether the storage still answers.
        async def watch(timeout: asyncio.Timeout) -> None:
            while True:
                await asyncio.sleep(self._timeout / 4)
                timeout.reschedule(asyncio.get_running_loop().time() + self._timeout)
                with suppress(StorageUnavailable):
                    await self.backend.get(MARKER)
                if timeout.expired():
                    return
                timeout.reschedule(None)

        async with self._within(None) as timeout:
            watcher = asyncio.create_task(watch(timeout))
            try:
                await self.backend.put(key, data, replace=replace)
            finally:
                watcher.cancel()

    async def read(self, key: str, start: int = 0) -> AsyncGenerator[bytes, None] | None:
        async def timed(blocks: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
            async with aclosing(blocks):
                while (block := await self._next(blocks)) is not None:
                    yield block

        async with self._within(self._timeout):
            blocks = await self.backend.read(key, start)
        return None if blocks is None else timed(blocks)

    async def exists(self, key: str) -> bool:
        async with self._within(self._timeout):
            return await self.backend.exists(key)

    async def delete(self, key: str) -> None:
        async with self._within(self._timeout):
            await self.backend.delete(key)

    async def list(self, folder: str, starts: Collection[str] = ("",)) -> AsyncIterator[StoredObject]:
        objects = self.backend.list(folder, starts)
        while (found := await self._next(objects)) is not None:
            yield found

    async def find(self, query: RunQuery) -> AsyncIterator[tuple[str, str | None]]:
        runs = self.backend.find(query)
        while (found := await self._next(runs)) is not None:
            yield found

    async def lag(self) -> float:
        async with self._within(self._timeout):
            return await self.backend.lag()

    async def remove_remains(self, folders: Iterable[str]) -> None:
        remaining = iter(folders)
        while True:
            batch = [*islice(remaining, 100)]
            async with self._within(self._timeout):
                await self.backend.remove_remains(batch)
            if len(batch) < 100:
                return

    async def _next(self, items: AsyncIterator[_T]) -> _T | None:
        async with self._within(self._timeout):
            return await anext(items, None)

    @asynccontextmanager
    async def _within(self, seconds: float | None) -> AsyncIterator[asyncio.Timeout]:
        timeout = asyncio.timeout(seconds)
        try:
            async with timeout:
                yield timeout
        except TimeoutError:
            if not timeout.expired():
                raise
            raise self.unavailable(f"it did not answer within {self._timeout:g} s") from None
