"""Runs one kind of work for a promise: its agents, its jobs and what their handlers report."""

from __future__ import annotations

import asyncio
import json
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any

from streammesh import Agent, Mesh, RunHandle, Task, Work
from streammesh.errors import MeshError
from streammesh.testing import MeshClock
from tests.contract.handlers import note
from tests.contract.kinds import AGENT, KINDS, Kind
from tests.support.eventually import eventually
from tests.support.serving import pause, seen_ready

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class Setup:
    """Describes an agent as JSON, so that another process can build it. ``options`` are those of the handler."""

    kind: str
    folder: str
    limits: dict[str, dict]
    injects: bool = False
    has_middleware: bool = False
    options: dict[str, Any] = field(default_factory=dict)

    def agent(self) -> Agent:
        agent = Agent(AGENT, slots=3, grace=5)
        for name, limit in self.limits.items():
            agent.limit(name, **limit)
        kind = next(kind for kind in KINDS if kind.name == self.kind)
        kind.declare(agent, self)

        @agent.capability("probe")
        async def probe() -> None: ...

        async def middleware(work: Work) -> AsyncIterator[None]:
            if work.kind == ("step" if kind.is_run else "task"):
                note(self.folder, "around", id=work.id, headers=dict(work.headers))
            if work.kind != "step":
                note(self.folder, "span", id=work.id, traceparent=work.traceparent)
            yield

        if self.has_middleware:
            agent.around(middleware)
        return agent


@dataclass
class Job:
    """One piece of work. ``handle`` is what its caller holds: a task, an auction, a run or nothing."""

    lab: Lab
    name: str
    handle: Any

    def starts(self) -> list[dict]:
        return [start for start in self.lab.events("start") if start["name"] == self.name]

    async def task(self) -> Task:
        """Wait for the job's task. Its proxy in the shard of the limits does not count."""
        mesh, kind = self.lab.mesh, self.lab.kind
        # A role's task is in no queue while it waits for its run. With `until`, the list comes from a scan.
        until = datetime(2100, 1, 1, tzinfo=UTC) if kind.name == "role's run" else None

        async def found() -> Task | None:
            for listed in await mesh.tasks(capability=kind.capability, until=until):
                fields = (await mesh.task(listed.id).record()).fields
                if f'"name":"{self.name}"' in fields["payload"] and "forwarded=" not in fields.get("waiters", ""):
                    return mesh.task(listed.id)
            return None

        return await eventually(found, what=f"{self.name} has a task")

    async def state(self) -> str:
        return (await (await self.task()).record()).state

    async def ended(self) -> str:
        """Wait for the task's final state."""
        task = await self.task()

        async def final() -> str:
            return state if (state := (await task.record()).state).final else ""

        return await eventually(final, what=f"{self.name} has ended")

    async def cancel(self) -> None:
        await (self.handle or await self.task()).cancel()

    async def error_type(self) -> str:
        """Return the type of the handler's error, as the caller sees it."""
        try:
            result = await (self.handle or await self.task()).result(30)
        except MeshError as error:
            return error.error_type
        return result if isinstance(self.handle, RunHandle) else ""

    async def cause(self) -> list | None:
        """Return ``cause_type`` and ``cause_data``, as the caller sees them."""
        try:
            await (self.handle or await self.task()).result(30)
        except MeshError as error:
            return [error.cause_type, error.cause_data]
        return (await self.handle.status()).get("cause")


class Lab:
    """With ``limited``, the handler has a limit that every promise fits in."""

    def __init__(
        self, kind: Kind, mesh: Mesh, clock: MeshClock, folder: Path, script: Callable, *, limited: bool
    ) -> None:
        self.kind, self.mesh, self.clock, self.folder, self.limited = kind, mesh, clock, folder, limited
        self.schedules: list[Any] = []
        self._script = script
        self._serving: dict[Agent, asyncio.Task[None]] = {}
        self._numbers = count()
        self._clients = AsyncExitStack()

    async def reconnect(self, **options: Any) -> None:
        """Use a client with these options from now on."""
        client = Mesh.connect(self.mesh.url, namespace=self.mesh.namespace, **options)
        self.mesh = await self._clients.enter_async_context(client)

    def setup(self, *, limits: dict | None = None, injects=False, has_middleware=False, **options: Any) -> Setup:
        # On several shards, runs can be counted only per key.
        shared = {"concurrency": 3, "each": "key" if self.kind.is_run else None}
        limits = ({"shared": shared} if self.limited else {}) | (limits or {})
        options = options | {"limits": [*limits]}
        return Setup(self.kind.name, str(self.folder), limits, injects, has_middleware, options)

    async def serve(self, **settings: Any) -> Agent:
        """Start an agent in this process."""
        agent = self.setup(**settings).agent()
        self._serving[agent] = serving = asyncio.create_task(agent.serve(self.mesh))
        await eventually(lambda: agent.serving or (serving.done() and serving.result()))
        await seen_ready(self.mesh, agent)
        for topic in agent.topics:
            await self.mesh.topics.declare(topic.name, topic.target.name)
        return agent

    async def serve_in_a_process(self) -> tuple[subprocess.Popen, str]:
        """Start the first agent in another process. Return that process and the agent's ID."""
        setup = self.setup()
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

    async def start(self, name: str = "first", *, held=False, fails="", text="", **options: Any) -> Job:
        """Start a job. A ``held`` one runs until `release`. It ``fails`` "once" in an outage, or "for good"."""
        payload = {"job": {"name": name, "folder": str(self.folder), "held": held, "fails": fails, "text": text}}
        return Job(self, name, await self.kind.start(self, payload, **options))

    def new_id(self, shard: int = -1) -> str:
        """Return an unused ID, by default in the last shard, because the first one holds the limits."""
        ids = (f"id-{number}" for number in self._numbers)
        return next(id for id in ids if self.mesh.keys.shard_of(id) == shard % self.mesh.keys.shards)

    def release(self) -> None:
        (self.folder / "released").touch()

    def begin_outage(self) -> None:
        (self.folder / "outage").touch()

    def end_outage(self) -> None:
        (self.folder / "outage").unlink()

    async def pause(self) -> None:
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
        await self.mesh.resume(self.kind.capability)

    def events(self, event: str) -> list[dict]:
        path = self.folder / "events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [found for found in map(json.loads, lines) if found["event"] == event]

    async def catch_up(self) -> None:
        """Send a few tasks through each shard, after which the agents have started whatever they may."""
        for shard in [*range(self.mesh.keys.shards)] * 3:
            await self.mesh.call("probe", id=self.new_id(shard), timeout=30)

    async def finish(self) -> None:
        """Let the remaining work end, so that the `mesh` fixture can look for leaked keys."""
        self.release()
        await self.resume()

        async def is_idle() -> bool:
            mesh = self.mesh
            return not (await mesh.tasks("open") or await mesh.runs("open") or await mesh.timers.waiting())

        await eventually(is_idle, what="all work has ended")

    async def close(self) -> None:
        self.release()
        for schedule in self.schedules:
            await schedule.remove()
        for agent in self._serving:
            agent.stop()
        async with self._clients:
            await asyncio.gather(*self._serving.values())
