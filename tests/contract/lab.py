"""Runs one kind of work for a promise: its agents, its jobs and what their handlers report."""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

from streammesh import Agent, Mesh, Run, Work
from streammesh.testing import MeshClock
from tests.contract.handlers import note, read_events
from tests.contract.jobs import Job
from tests.contract.kinds import AGENT, KINDS, Kind
from tests.support.data_scan import stored_data
from tests.support.eventually import eventually
from tests.support.serving import pause, seen_ready

ROOT = Path(__file__).parents[2]
#: A ``held`` job runs until `Lab.release`. It ``fails`` "once" in an outage, or "for good". A ``fatal`` failure also
#: fails its run. One that ``reports`` has progress and two chunks: its result and its ``text``.
BEHAVIOR = {"held": False, "fails": "", "fatal": False, "reports": False, "text": ""}


@dataclass(frozen=True)
class Setup:
    """Describes an agent as JSON, so that another process can build it. ``options`` are those of the handler."""

    kind: str
    folder: str
    limits: dict[str, dict]
    injects: bool = False
    has_middleware: bool = False
    options: dict[str, Any] = field(default_factory=dict)
    #: The name of the workflow that does the jobs. With another name, their runs wait in the queue.
    workflow: str = "job"

    def agent(self) -> Agent:
        agent = Agent(AGENT, slots=3, grace=5)
        for name, limit in self.limits.items():
            agent.limit(name, **limit)
        kind = next(kind for kind in KINDS if kind.name == self.kind)
        kind.declare(agent, self)

        @agent.capability("probe")
        async def probe() -> None: ...

        if kind.is_run:

            @agent.workflow("probe")
            async def probe_run(run: Run) -> None: ...

        async def middleware(work: Work) -> AsyncIterator[None]:
            if work.kind == ("step" if kind.is_run else "task"):
                note(self.folder, "around", id=work.id, headers=dict(work.headers), attempt=work.attempt)
            note(self.folder, "span", id=work.id, traceparent=work.traceparent)
            yield

        if self.has_middleware:
            agent.around(middleware)
        return agent


class Lab:
    """With ``limited``, the handler has a limit that every promise fits in."""

    def __init__(
        self, kind: Kind, mesh: Mesh, clock: MeshClock, folder: Path, script: Callable, *, limited: bool
    ) -> None:
        self.kind, self.mesh, self.clock, self.folder, self.limited = kind, mesh, clock, folder, limited
        #: The client of the job's caller.
        self.client = mesh
        #: The first occurrence of each schedule.
        self.schedules: dict[str, datetime] = {}
        self._script = script
        self._serving: dict[Agent, asyncio.Task[None]] = {}
        self._setup = self.setup()
        self._lacks_workflow = False
        #: Whether an agent has been started.
        self.is_served = False
        self._numbers = count()
        self._clients = AsyncExitStack()

    async def connect(self, **options: Any) -> Mesh:
        client = Mesh.connect(self.mesh.url, namespace=self.mesh.namespace, **options)
        return await self._clients.enter_async_context(client)

    def setup(self, *, limits: dict | None = None, injects=False, has_middleware=False, **options: Any) -> Setup:
        # On several shards, runs can be counted only per key.
        shared = {"concurrency": 3, "each": "key" if self.kind.is_run else None}
        limits = ({"shared": shared} if self.limited else {}) | (limits or {})
        options = options | {"limits": [*limits]}
        return Setup(self.kind.name, str(self.folder), limits, injects, has_middleware, options)

    async def serve(self, **settings: Any) -> Agent:
        """Start an agent in this process."""
        self._setup = self.setup(**settings)
        return await self._serve(self._setup)

    async def _serve(self, setup: Setup) -> Agent:
        agent, self.is_served = setup.agent(), True
        self._serving[agent] = serving = asyncio.create_task(agent.serve(self.mesh))
        await eventually(lambda: agent.serving or (serving.done() and serving.result()))
        await seen_ready(self.mesh, agent)
        for topic in agent.topics:
            await self.mesh.topics.declare(topic.name, topic.target.name)
        return agent

    async def serve_in_a_process(self) -> tuple[subprocess.Popen, str]:
        """Start the first agent in another process. Return that process and the agent's ID."""
        setup, self.is_served = self.setup(), True
        for topic in setup.agent().topics:
            await self.mesh.topics.declare(topic.name, topic.target.name)
        process = self._script(
            f"import sys\nsys.path.insert(0, {str(ROOT)!r})\nfrom tests.contract.lab import Setup\n"
            f"if __name__ == '__main__':\n    Setup(**{asdict(setup)!r}).agent().run(URL, namespace=SPACE)"
        )

        async def ready() -> list[str]:
            assert process.poll() is None, process.communicate()
            return [peer.id for peer in await self.mesh.agents() if peer.state == "ready"]

        return process, (await eventually(ready, 60))[0]

    async def _stop(self) -> None:
        for agent in self._serving:
            agent.stop()
        await asyncio.gather(*self._serving.values())
        self._serving.clear()

    async def start(self, name: str = "first", *, id: str = "", **options: Any) -> Job:
        """Start a job. Each option is either one of `BEHAVIOR`, or one of the call."""
        behavior = {option: options.pop(option, default) for option, default in BEHAVIOR.items()}
        id, payload = id or self.new_id(), {"job": {"name": name, "folder": str(self.folder), **behavior}}
        return self.kind.job(self, id, payload, await self.kind.start(self, id, payload, **options))

    def new_id(self, shard: int = -1) -> str:
        """Return an unused ID, by default in the last shard, because the first one holds the limits."""
        ids = (f"id-{number}" for number in self._numbers)
        return next(id for id in ids if self.mesh.keys.shard_of(id) == shard % self.mesh.keys.shards)

    def hold(self) -> None:
        """Let all jobs run until `release`."""
        (self.folder / "held").touch()

    def release(self) -> None:
        (self.folder / "released").touch()

    def begin_outage(self) -> None:
        (self.folder / "outage").touch()

    def end_outage(self) -> None:
        (self.folder / "outage").unlink(missing_ok=True)

    async def pause(self) -> None:
        """Let new jobs wait. A workflow cannot be paused, so an agent without that workflow takes over."""
        if self.kind.job is not Job:
            await self._stop()
            await self._serve(replace(self._setup, workflow="other"))
            self._lacks_workflow = True
            return
        (agent,) = self._serving
        await pause(self.mesh, agent, self.kind.capability)
        # A read that began before the pause may still find a task, which then counts as running.
        loops = [shard for claimer in agent.serving.parts.task_claimers for shard in claimer.shards]
        since = time.monotonic()
        for claimer in agent.serving.parts.task_claimers:
            claimer.wake()
        await eventually(lambda: all(loop.tick > since for loop in loops))
        await self.catch_up()

    async def resume(self) -> None:
        if self.kind.job is Job:
            await self.mesh.resume(self.kind.capability)
        elif self._lacks_workflow:
            await self._stop()
            await self._serve(self._setup)
            self._lacks_workflow = False

    async def age(self, seconds: int) -> None:
        """Expire the keys that Redis would keep no longer than this. The mesh's clock does not affect them."""
        await self._stop()
        store, keys = self.mesh.store, self.mesh.keys
        prefixes = tuple(map(keys.prefix, range(keys.shards)))
        for key in {key for key, _ in await stored_data(self.mesh) if key.startswith(prefixes)}:
            if 0 <= await store.command("TTL", key) <= seconds:
                await store.command("DEL", key)
        await self._serve(self._setup)

    async def remove_schedules(self) -> None:
        while self.schedules:
            await (await self.mesh.schedule(self.schedules.popitem()[0])).remove()

    def events(self, event: str) -> list[dict]:
        return read_events(self.folder, event)

    async def catch_up(self) -> None:
        """Send a few tasks through each shard, after which the agents have started whatever they may."""
        for shard in [*range(self.mesh.keys.shards)] * 3:
            await self.mesh.call("probe", id=self.new_id(shard), timeout=30)
            if self.kind.is_run:
                await (await self.mesh.start("probe", id=self.new_id(shard))).result(30)

    async def finish(self) -> None:
        """Let the remaining work end, so that the `mesh` fixture can look for leaked keys."""
        self.release()
        await self.resume()
        await eventually(self.is_idle, what="all work has ended")

    async def is_idle(self) -> bool:
        mesh = self.mesh
        return not (await mesh.tasks("open") or await mesh.runs("open") or await mesh.timers.waiting())

    async def close(self) -> None:
        self.release()
        async with self._clients:
            await self.remove_schedules()
            await self._stop()
