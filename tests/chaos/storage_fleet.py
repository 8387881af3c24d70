"""Agent processes with a Redis and a storage, and the faults that strike them."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from streammesh import Mesh
from streammesh.errors import StoreUnavailable
from streammesh.testing import MeshClock
from tests.chaos.storage_faults import FaultyBucket, FaultyDatabase, FaultyDirectory
from tests.support.eventually import eventually
from tests.support.postgres import Postgres
from tests.support.servers import Server
from tests.support.topologies import Cluster

#: Redis must not lose acknowledged writes when it is killed.
DURABLE = {"appendonly": "yes", "appendfsync": "always"}


class Fleet:
    """Agent processes, and the faults that strike them and their Redis servers."""

    def __init__(self, servers, mesh, log, rng, app):
        self._app = app
        self._servers, self._mesh, self._log, self._rng = servers, mesh, log, rng
        self._agents = [self._start() for _ in range(2)]

    def _start(self):
        command = [sys.executable, "-m", f"tests.chaos.{self._app}", self._mesh.url, self._mesh.namespace]
        return subprocess.Popen(command, stdout=self._log, stderr=self._log)

    def kill_all(self):
        for agent in self._agents:
            agent.kill()
            agent.wait()

    def restart_all(self):
        self.kill_all()
        self._agents = [self._start() for _ in self._agents]

    @asynccontextmanager
    async def killed_agent(self):
        victim = self._agents.pop(self._rng.randrange(len(self._agents)))
        victim.kill()
        victim.wait()
        self._agents.append(self._start())
        yield

    @asynccontextmanager
    async def killed_redis(self):
        server = self._rng.choice(self._servers)
        await asyncio.to_thread(server.kill)
        yield
        await asyncio.to_thread(server.start)


async def acknowledged(call):
    """Repeat a call, as an application does, until it succeeds."""
    while True:
        with suppress(StoreUnavailable):
            return await call()
        await asyncio.sleep(0.2)


async def strike(faults, rng):
    """Hold the given faults together for a while."""
    async with AsyncExitStack() as stack:
        for fault in faults:
            await stack.enter_async_context(fault())
            await asyncio.sleep(rng.uniform(0.0, 1.0))
        await asyncio.sleep(rng.choice([0.2, 1.0, 4.0]))


@asynccontextmanager
async def staged(request, kind, topology, rng, app, *, movable=False):
    """Yield a client, a fleet that runs the module ``app``, and the storage."""
    tmp_path, monkeypatch = map(request.getfixturevalue, ("tmp_path", "monkeypatch"))
    async with AsyncExitStack() as stack:
        if kind == "directory":
            storage = FaultyDirectory(tmp_path)
        elif kind == "postgres":
            storage = FaultyDatabase(stack.enter_context(Postgres()))
        else:
            real, empty = [await asyncio.to_thread(request.getfixturevalue, name) for name in ("seaweedfs", "fake_s3")]
            storage = await stack.enter_async_context(FaultyBucket(real, f"{app}-{topology}", empty))
        monkeypatch.setenv("STREAMMESH_STORAGE_URL", storage.url)
        if topology == "cluster":
            redis = stack.enter_context(Cluster("valkey", tmp_path / "nodes", replicas=0, options=DURABLE))
        else:
            (tmp_path / "redis").mkdir()
            redis = Server("valkey", tmp_path / "redis", DURABLE)
            stack.callback(redis.kill)
            redis.start()
        mesh = await stack.enter_async_context(Mesh.connect(redis.url, patience=15))
        if movable:
            await MeshClock.take(mesh)
        log = stack.enter_context((tmp_path / "agents.log").open("wb"))
        fleet = Fleet(getattr(redis, "nodes", [redis]), mesh, log, rng, app)
        stack.callback(fleet.kill_all)
        await eventually(lambda: mesh.store.command("HGET", mesh.keys.storage, "id"))

        yield mesh, fleet, storage
