"""Scaling, restarting or killing agents changes when a panel ends, never how it ends.

Each panel collects, votes, holds an auction and publishes. Its agents have one slot and start slowly. A replacement
starts only after its predecessor is gone, so there is no spare agent. `--slow` adds the runs with 1,000 panels.
"""

import asyncio
import random
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.testing import working
from tests.chaos.panel_app import MODELS, POOLS, ROLES, pool
from tests.support.eventually import eventually
from tests.support.seeds import FIRST_CASE

pytestmark = pytest.mark.chaos
PANELS_PER_FAULT = 5


class Fleet:
    def __init__(self, mesh, seed):
        self.mesh, self.dice = mesh, random.Random(seed)
        self.pools, self.started = {name: [] for name in POOLS}, []
        self.faults, self.stopped_experts = Counter(), 0

    def scale(self, name, size, how="terminate"):
        processes = self.pools[name]
        while len(processes) > size:
            getattr(processes.pop(0), how)()
            self.faults[how] += 1
            self.stopped_experts += name in ROLES
        while len(processes) < size:
            words = [self.mesh.url, self.mesh.namespace, name, str(self.dice.uniform(0.2, 1.5))]
            command = [sys.executable, "-m", "tests.chaos.panel_app", *words]
            processes.append(subprocess.Popen(command, cwd=Path(__file__).parents[2], stderr=subprocess.DEVNULL))
            self.started.append(processes[-1])

    def disturb(self, turn):
        name, how = self.dice.choice(POOLS), ("kill", "terminate")[turn % 2]
        if turn % 3 < 2:
            self.scale(name, 0, how)
        self.scale(name, self.dice.choice((0, 1, 1, 2, 3)), how)

    def restore(self):
        for name, processes in self.pools.items():
            self.scale(name, len(processes) or 1)

    def close(self):
        for process in self.started:
            process.kill()
            process.wait()


async def start(mesh, deals):
    return [await mesh.start("panel", id=f"panel-{deal}", deal=deal) for deal in deals]


async def outcomes(mesh, runs):
    results = [await run.result(300) for run in runs]

    async def indexed():
        return await mesh.store.command("SCARD", mesh.keys.user("indexed", 0)) == len(MODELS) * len(runs)

    await eventually(indexed, 120)
    return results


async def undisturbed(url, namespace, deals):
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, *(pool(name, 0) for name in POOLS)):
        return await outcomes(mesh, await start(mesh, deals))


@pytest.mark.parametrize(
    ("count", "seed", "shards"),
    [
        (30, FIRST_CASE, 1),
        *(
            pytest.param(1000, FIRST_CASE + number, shards, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])
            for number, shards in enumerate((1, 1, 1, 3), 1)
        ),
    ],
)
async def test_panels_end_as_without_faults(url, namespace, count, seed, shards):
    deals, runs = range(1000 * seed, 1000 * seed + count), []
    expected = await undisturbed(url, f"calm-{namespace}"[:64], deals)
    async with Mesh.connect(url, namespace=namespace, shards=shards) as mesh:
        with closing(Fleet(mesh, seed)) as fleet:
            fleet.restore()

            async def subscribed():
                return sum(agent.state == "ready" for agent in await mesh.agents()) == len(POOLS)

            await eventually(subscribed, 120)
            for turn, first in enumerate(range(0, count, PANELS_PER_FAULT)):
                runs += await start(mesh, deals[first : first + PANELS_PER_FAULT])
                await asyncio.sleep(fleet.dice.uniform(0.02, 0.3))
                fleet.disturb(turn)
                await asyncio.sleep(fleet.dice.uniform(0.2, 0.8))
            fleet.restore()
            assert await outcomes(mesh, runs) == expected
        assert await mesh.store.command("SMEMBERS", mesh.keys.user("asked-again", 0)) == []
        asked = [int(times) for times in await mesh.store.command("HVALS", mesh.keys.user("asked", 0))]
    repeats = sum(asked) - len(asked)
    sys.stdout.write(f"{dict(fleet.faults)}; {repeats} of {len(asked)} questions were interrupted and asked again\n")
    # An agent runs one handler, and may be settling the previous one.
    assert repeats <= 2 * fleet.stopped_experts
    assert len(asked) > len(ROLES) * count
    assert fleet.faults["kill"]
