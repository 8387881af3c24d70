"""A mesh on a cluster: the CPU cost of a task for each primary, and the cost of an idle agent.

The primaries share the cores of one machine, so wall time understates their capacity. Redis runs commands in one
thread, so its maximum rate is 1 divided by its CPU time per task.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ops.bench import timing_clients
from ops.bench.figures import Figure
from ops.bench.load import payloads
from ops.bench.process import Child, quiet, until
from ops.bench.workload_size import Size
from streammesh import Mesh
from tests.support.topologies import Cluster, ask

__all__ = ["measure"]

Say = Callable[[str], None]

#: The number of shards and agents in the idle case, which has three primaries.
IDLE_SHARDS, IDLE_AGENTS = 12, 10
#: Number of primaries -> the minimum speedup over one primary. It is sublinear because the batches get smaller.
LEAST = {3: 2.5, 6: 4.5}


def measure(size: Size, say: Say) -> list[Figure]:
    """Measure the Redis CPU time for tasks that are enqueued while agents run, and for idle agents."""
    fullest: dict[int, list[float]] = {primaries: [] for primaries in size.primaries}
    whole: dict[int, list[float]] = {primaries: [] for primaries in size.primaries}
    for turn in range(size.rounds):
        for primaries in size.primaries:
            say(f"scale, round {turn + 1} of {size.rounds}: {primaries} primaries")
            quiet(size.patience)
            used = _flow(primaries, size.flow, size.slots)
            fullest[primaries].append(max(used))
            whole[primaries].append(sum(used))
            say(f"    the fullest {max(used):.3f}, all {sum(used):.3f} s for 10,000")
    percent, connections = _idle(size.idle, say)
    rates = {primaries: [1e4 / used for used in found] for primaries, found in fullest.items()}
    return [
        Figure.shown("one primary is full at", "tasks/s", rates[1]),
        *(
            Figure.against(f"{one} primaries are full at", "tasks/s", rates[one], "one", rates[1], least=least)
            for one, least in LEAST.items()
            if one in rates
        ),
        Figure.against("CPU of 3 primaries, 6 shards", "s/10,000", whole[3], "that of one", whole[1], most=1.2),
        Figure.shown(f"CPU of all servers for an idle agent on {IDLE_SHARDS} shards", "%", [percent]),
        Figure.at_most("its connections", "", [connections], IDLE_SHARDS + 4 * 3 + 8),
    ]


@contextmanager
def _cluster(primaries: int) -> Iterator[Cluster]:
    folder = Path(tempfile.mkdtemp(prefix="streammesh-bench-"))
    options = {"appendonly": "yes", "appendfsync": "everysec"}
    try:
        with Cluster("valkey", folder / "nodes", primaries=primaries, replicas=0, options=options) as cluster:
            yield cluster
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _agents(url: str, count: int, slots: int) -> Iterator[None]:
    """Start agents and wait until they are ready."""
    children = [Child("agent", url, {"slots": slots}) for _ in range(count)]
    try:
        for child in children:
            child.ready().say("go")
        until(lambda: asyncio.run(timing_clients.ready(url)) == count, 60.0, "the agents are ready", pause=0.1)
        yield
    finally:
        for child in children:
            child.kill()


def _flow(primaries: int, count: int, slots: int) -> list[float]:
    """Return the CPU seconds of each primary per 10,000 tasks."""
    with _cluster(primaries) as cluster, _agents(cluster.url, 2, slots):
        asyncio.run(_done(cluster.url, count // 10))
        before = _cpu(cluster)
        asyncio.run(_done(cluster.url, count))
        return [(now - then) / count * 10_000 for then, now in zip(before, _cpu(cluster), strict=True)]


async def _done(url: str, count: int) -> None:
    """Enqueue tasks while the agents work, and wait until all are done."""
    async with Mesh.connect(url, name="bench-fill") as mesh:
        await mesh.enqueue_many("noop", payloads(count))
        streams = [("XLEN", mesh.keys.tasks("noop", "normal", shard)) for shard in range(mesh.keys.shards)]
        async with asyncio.timeout(300):
            while any(await mesh.store.commands(streams)):  # noqa: ASYNC110 - nothing tells of it
                await asyncio.sleep(0.02)


def _cpu(cluster: Cluster) -> list[float]:
    """Return the CPU seconds that each server's main thread has used."""
    fields = ("used_cpu_user_main_thread", "used_cpu_sys_main_thread")
    texts = [ask(node, "INFO", "cpu").splitlines() for node in cluster.nodes]
    infos = [dict(line.split(":", 1) for line in lines if ":" in line) for lines in texts]
    return [sum(float(info[field]) for field in fields) for info in infos]


def _idle(seconds: float, say: Say) -> tuple[float, int]:
    """Return the total Redis CPU use, in percent of a core, and the connection count per idle agent."""

    def used() -> float:
        before = sum(_cpu(cluster))
        time.sleep(seconds)
        return (sum(_cpu(cluster)) - before) / seconds * 100

    async def make() -> None:
        async with Mesh.connect(cluster.url, shards=IDLE_SHARDS):
            pass

    say(f"scale: {IDLE_AGENTS} agents on {IDLE_SHARDS} shards do nothing for {seconds:g} s")
    with _cluster(3) as cluster:
        asyncio.run(make())
        alone = used()
        with _agents(cluster.url, IDLE_AGENTS, 32):
            percent = max(0.0, used() - alone) / IDLE_AGENTS
            lines = [line for node in cluster.nodes for line in ask(node, "CLIENT", "LIST").splitlines()]
            # An agent's connections carry its ID, and its client's connections carry the program name.
            named = sum("/bench." in line or " name=bench-agent:" in line for line in lines)
            return percent, round(named / IDLE_AGENTS)
