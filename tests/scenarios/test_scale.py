"""200 agents on one machine: idle cost, discovery and broadcasts."""

from __future__ import annotations

import asyncio
import sys
import time
from asyncio.subprocess import PIPE
from unittest.mock import patch

import pytest

from streammesh import Mesh
from tests.support.eventually import eventually

AGENTS, PROCESSES = 200, 4


async def calls(mesh: Mesh) -> dict[str, int]:
    """How often each command was called so far, also from scripts."""
    said: str = await mesh.store.command("INFO", "commandstats")
    lines = [line.removeprefix("cmdstat_").split(":calls=") for line in said.splitlines() if ":calls=" in line]
    return {name: int(rest.partition(",")[0]) for name, rest in lines}


@pytest.mark.slow
async def test_two_hundred_agents_discover_each_other_and_send_few_commands_while_idle(
    url: str, namespace: str
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        each = AGENTS // PROCESSES
        argv = [mesh.url, namespace, "member", str(each), "10", "4", str(AGENTS)]
        processes = [
            await asyncio.create_subprocess_exec(sys.executable, "-m", "tests.scenarios.crowd", *argv, stdout=PIPE)
            for _ in range(PROCESSES)
        ]
        try:
            for process in processes:
                assert process.stdout
                assert (await asyncio.wait_for(process.stdout.readline(), 90)).startswith(b"knows")
            joined = [
                int(place.partition("-")[0])
                for place, flat in await mesh.store.command("XRANGE", mesh.keys.members, "-", "+")
                if flat[1] == "joined"
            ]
            assert len(joined) == AGENTS, "nobody had to come back"

            def sent(stats: dict[str, int]) -> int:
                # Scripts call none of these but XREADGROUP, which makes the figure too large rather than too small.
                return sum(stats.get(name, 0) for name in ("evalsha", "eval", "xread", "xreadgroup", "xlen", "client"))

            # The first scan of a mesh hurries through all keys, including those that earlier tests have left.
            await eventually(lambda: mesh.store.command("HGET", mesh.keys.index_progress(0), "verified"), timeout=120)

            async def gossip_converged() -> bool:
                roots = [agent.fields.get("root") for agent in await mesh.agents()]
                return len(roots) == AGENTS and all(roots) and len(set(roots)) == 1

            # New agents are not idle until they have exchanged their cards.
            await eventually(gossip_converged, timeout=120)
            before, began = await calls(mesh), time.monotonic()
            await eventually(lambda: time.monotonic() - began >= 10, timeout=15, what="ten idle seconds")
            after, took = await calls(mesh), time.monotonic() - began
            idle = (sent(after) - sent(before)) / took / AGENTS

            await mesh.broadcast("news", "rain")

            async def all_heard() -> bool:
                return int(await mesh.store.command("HLEN", f"{namespace}-heard")) == AGENTS

            await eventually(all_heard, timeout=10)

            assert len(await mesh.peers(fresh=True)) == AGENTS
            with patch.object(mesh.roster, "look", wraps=mesh.roster.look) as reads:
                for _ in range(1000):
                    assert len(await mesh.peers("work")) == AGENTS
            assert reads.call_count <= 10, "peers() does not use its cache"
            assert idle <= 5.0
            assert after.get("keys") == before.get("keys")
            # Each periodic permission check sends one SCAN and one ZINCRBY, which idle agents do not use otherwise.
            probes = after["zincrby"] - before["zincrby"]
            assert probes <= AGENTS
            # The index sweep and the run audit each scan at most one page per second, for any number of agents.
            assert after.get("scan", 0) - before.get("scan", 0) - probes <= 2 * (took + 1)
        finally:
            for process in processes:
                process.kill()
                await process.wait()
