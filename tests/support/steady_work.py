"""A steady task load for failover tests. It records each task's outcome and each shard's longest pause."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

from streammesh import Agent, Mesh
from streammesh.errors import TaskNotFound, Unconfirmed
from tests.support.eventually import eventually
from tests.support.servers import Server

__all__ = ["Work", "frozen", "killed", "working"]


#: How many times a task has to wait for the CPU between its enqueue and its result.
CPU_WAITS_PER_TASK = 6


class Work:
    """Sends `note` tasks to every shard at a steady rate. Each execution of a task returns a different result."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        #: For each task, the number of executions and the result that its caller received.
        self.done: Counter[str] = Counter()
        self.results: dict[str, Any] = {}
        self.sent: dict[str, int] = {}
        #: For each shard, the monotonic times at which its tasks ran.
        self.at: dict[int, list[float]] = {shard: [] for shard in range(mesh.keys.shards)}
        #: `pace` is the interval between tasks for one shard. `late` is the longest scheduling delay of this process.
        self.pace = self.late = 0.0
        self._ids = {shard: self._ids_in_shard(shard) for shard in self.at}
        self._in_flight: set[asyncio.Task[None]] = set()

    async def go_on(self, seconds: float, rate: float = 30) -> None:
        """Send about ``rate`` tasks a second, to every shard in turn."""
        began = time.monotonic()
        self.at = {shard: [began] for shard in self.at}
        until = began + seconds
        self.pace = len(self.at) / rate
        while time.monotonic() < until:
            for shard in self.at:
                self.send(shard)
            slept = time.monotonic()
            await asyncio.sleep(self.pace)
            self.late = max(self.late, time.monotonic() - slept - self.pace)

    def send(self, shard: int) -> None:
        """Send one task, and collect its result in the background."""
        id = next(self._ids[shard])
        self.sent[id] = shard
        task = asyncio.create_task(self._call_until_done(id))
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)

    def _ids_in_shard(self, shard: int) -> Iterator[str]:
        """Generate task IDs that belong to ``shard``."""
        return (id for id in map("t{}".format, itertools.count()) if self.mesh.keys.shard_of(id) == shard)

    async def _call_until_done(self, id: str) -> None:
        pause = 0.3
        while id not in self.results:
            try:
                self.results[id] = await self.mesh.call("note", {"id": id}, id=id)
            except Unconfirmed:
                # The write may be lost, so the caller must repeat it.
                await asyncio.sleep(pause)
                pause = min(2 * pause, 5.0)
            except TaskNotFound:
                return

    @property
    def slow(self) -> float:
        """The delay in seconds that CPU contention may have added to a task. It is near zero on an idle machine."""
        return CPU_WAITS_PER_TASK * self.late

    async def finished(self, patience: float = 30.0) -> None:
        async with asyncio.timeout(patience):
            await asyncio.gather(*self._in_flight)

    def gap(self, shard: int) -> float:
        """The shard's longest pause between tasks since `go_on`, minus the sending interval."""
        times = self.at[shard]
        return max(later - earlier for earlier, later in itertools.pairwise(times)) - self.pace

    def after(self, shard: int, moment: float) -> float:
        """The time from the monotonic ``moment`` to the shard's next task, minus the sending interval."""
        return next(at for at in self.at[shard] if at > moment) - moment - self.pace

    async def judged(self) -> tuple[int, int]:
        """Wait for all tasks, and return how many were lost and how many were recorded twice."""
        await self.finished()
        ids, kept = list(self.sent), {}
        for first in range(0, len(ids), 1000):
            some = ids[first : first + 1000]
            # A read that fails must not count as a lost task.
            rows = await self.mesh.store.commands(
                [("HMGET", self.mesh.keys.task(id), "state", "result") for id in some]
            )
            kept |= {id: json.loads(row[1]) for id, row in zip(some, rows, strict=True) if row[0] == "succeeded"}
        return len(ids) - len(kept), sum(kept[id] != result for id, result in self.results.items() if id in kept)


@asynccontextmanager
async def working(
    url: str,
    namespace: str,
    durability: str = "primary",
    second: str = "",
    patience: float = 30.0,
    lease: float = 2.0,  # no race: any lease may expire
) -> AsyncIterator[Work]:
    """Run a client and two agents, each with separate connections. ``second`` is the URL for the second agent."""

    def connect(url: str, patience: float | None) -> Mesh:
        return Mesh.connect(url, namespace=namespace, patience=patience, durability=durability)

    async with (
        connect(url, patience) as mesh,
        connect(url, None) as first_mesh,
        connect(second or url, None) as other,
    ):
        work = Work(mesh)
        agents = [Agent("first", lease=lease), Agent("second", lease=lease)]
        for agent in agents:

            @agent.capability("note")
            async def note(id: str) -> int:
                work.done[id] += 1
                work.at[mesh.keys.shard_of(id)].append(time.monotonic())
                return work.done[id]

        serving = [
            asyncio.create_task(agent.serve(own)) for agent, own in zip(agents, (first_mesh, other), strict=True)
        ]
        await eventually(lambda: all(agent.serving and agent.serving.parts.counters.sweeps for agent in agents))
        try:
            yield work
        finally:
            for agent in agents:
                agent.stop()
            await asyncio.gather(*serving)


def killed(server: Server) -> Callable[[], None]:
    server.kill()
    return server.start


def frozen(server: Server) -> Callable[[], None]:
    os.kill(server.pid, signal.SIGSTOP)
    return lambda: os.kill(server.pid, signal.SIGCONT)
