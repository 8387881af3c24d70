"""Storages that can fail. Each fault is an async context manager, which repairs the storage when it exits."""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.sql_storage.conftest import query
from tests.support.external_storage import s3_url_at
from tests.support.fake_s3 import FakeS3


class FaultyDirectory:
    def __init__(self, folder: Path):
        self._root, self._away = folder / "volume", folder / "unmounted"
        self._root.mkdir()
        self.url = self._root.as_uri()
        self.faults = [self.missing, self.emptied]

    @asynccontextmanager
    async def missing(self):
        self._root.rename(self._away)
        yield
        self._away.rename(self._root)

    @asynccontextmanager
    async def emptied(self):
        """Like an unmounted volume. Mounting it again hides whatever was written to the mount point."""
        async with self.missing():
            self._root.mkdir()
            yield
            shutil.rmtree(self._root.rename(self._root.with_name("hidden")))

    def age_unfinished_uploads(self):
        for path in self.unfinished_uploads():
            os.utime(path, (0, 0))

    def unfinished_uploads(self):
        return list(self._root.glob("*/.tmp/*"))


class FaultyBucket:
    """A TCP proxy that leads to the real S3 server, to an empty one, or nowhere."""

    def __init__(self, real: str, prefix: str, empty: FakeS3):
        self._real, self._prefix, self._empty = real, prefix, empty
        self._target, self._connections = real, set()
        self.faults = [self.refusing, self.silent, self.behind_a_dead_proxy, self.emptied]

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        self.url = s3_url_at(f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}", f"bucket/{self._prefix}")
        return self

    async def __aexit__(self, *_):
        self._server.close()
        self._switch(None)
        await self._server.wait_closed()

    def _switch(self, target):
        self._target = target
        for writer in self._connections:
            writer.transport.abort()

    async def _forward(self, reader, writer):
        async def copy(source, sink):
            with suppress(OSError):
                while data := await source.read(1 << 18):
                    sink.write(data)
                    await sink.drain()
            sink.close()

        self._connections.add(writer)
        if self._target:
            replies, requests = await asyncio.open_connection(*self._target.split(":"))
            await asyncio.gather(copy(reader, requests), copy(replies, writer))
        writer.close()
        self._connections.discard(writer)

    @asynccontextmanager
    async def refusing(self):
        self._switch(None)
        yield
        self._switch(self._real)

    @asynccontextmanager
    async def emptied(self):
        """Like a server that has started without its volume, and then restarts with it."""
        self._empty.objects.clear()
        self._switch(self._empty.address)
        yield
        async with self.refusing():
            await asyncio.sleep(1)

    @asynccontextmanager
    async def silent(self):
        self._empty.answering.clear()
        async with self.emptied():
            yield
        self._empty.answering.set()

    @asynccontextmanager
    async def behind_a_dead_proxy(self):
        self._empty.proxy_down = True
        async with self.emptied():
            yield
        self._empty.proxy_down = False

    def age_unfinished_uploads(self):
        """Nothing to do: the bucket's lifecycle rule removes them."""

    def unfinished_uploads(self):
        return []


class FaultyDatabase:
    """A PostgreSQL that crashes, or whose connections break. ``server`` is private to the test."""

    def __init__(self, server):
        self._server, self.url = server, server.url()
        self.faults = [self.crashed, self.disconnected]

    def _query(self, statement):
        return query(self.url, statement)

    @asynccontextmanager
    async def crashed(self):
        await asyncio.to_thread(self._server.crash)
        yield
        await asyncio.to_thread(self._server.start)

    @asynccontextmanager
    async def disconnected(self):
        self._query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE client_port > 0 AND pid <> pg_backend_pid()"
        )
        yield

    def age_unfinished_uploads(self):
        self._query("UPDATE streammesh_storage.streammesh_objects SET written_at = 0 WHERE key IS NULL")

    def unfinished_uploads(self):
        return self._query("SELECT id FROM streammesh_storage.streammesh_objects WHERE key IS NULL")
