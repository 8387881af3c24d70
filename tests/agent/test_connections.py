"""An agent needs few connections, however many shards its mesh has."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.store import reply_listener
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.topologies import Cluster, ask

SHARDS, PRIMARIES = 12, 3


def connections(cluster: Cluster) -> set[str]:
    """Those of clients, at all servers."""
    return {
        f"{node.port} {line.partition(' ')[0]}"
        for node in cluster.nodes
        for line in ask(node, "CLIENT", "LIST", "TYPE", "normal").splitlines()
        if " cmd=client|list " not in line
    }


@pytest.mark.costly
@pytest.mark.full
async def test_connection_count_is_bounded_by_shards_and_primaries(
    cluster: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also when it has done all kinds of work in all shards."""
    monkeypatch.setattr(reply_listener, "IDLE_TIMEOUT_S", 0.1)
    cluster.settled()
    agent = Agent("one")

    @agent.capability("count")
    async def count(text: str) -> int:
        return len(text)

    @agent.workflow("counting")
    async def counting(run: Run) -> int:
        return int(await run.call("count", text="abc"))

    @agent.on("hello")
    async def hello(_: object) -> str:
        return "hello"

    def own() -> set[str]:
        return connections(cluster) - before

    before = connections(cluster)
    async with Mesh.connect(cluster.url, namespace=namespace, shards=SHARDS) as mesh, working(mesh, agent):
        await asyncio.gather(*(mesh.call("count", text="ab") for _ in range(60)))
        ids = {mesh.keys.shard_of(f"r{number}"): f"r{number}" for number in range(200)}
        runs = [await mesh.start("counting", id=ids[shard]) for shard in range(SHARDS)]
        assert await mesh.results(runs, timeout=30) == [3] * SHARDS
        assert await mesh.request("hello") == "hello"
        # While it waits for results, one more for each shard.
        assert len(own()) <= 2 * SHARDS + 4 * PRIMARIES + 8
        await eventually(lambda: len(own()) <= SHARDS + 4 * PRIMARIES + 8, timeout=30)
