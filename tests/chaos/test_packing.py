"""Journals are packed and unpacked while runs are forked, replaced, pruned and erased, and everything else fails.

The rule: each read of a remaining run gives the history from before packing, or an outage error.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest

from streammesh.errors import ConfigError, RunNotFound, StoreUnavailable
from streammesh.runs.packing.switch import turn_off, turn_on
from streammesh.testing import MeshClock
from tests.chaos.storage_fleet import acknowledged, staged, strike
from tests.cli.conftest import Cli
from tests.support.eventually import eventually
from tests.support.packed_runs import form_of

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(900)]

ROUNDS, PATIENCE_S = 10, 200
SHAPES = [{}] * 6 + [{"size": 20_000}] * 2 + [{"then": "child"}] * 2 + [{"steps": 520, "size": 5}]


class Users:
    """Changes runs at random, and remembers the history that each run had when it finished."""

    def __init__(self, mesh, rng):
        self.mesh, self.rng = mesh, rng
        self.histories, self.deleted, self.seen = {}, set(), Counter()

    async def note(self, id):
        run = self.mesh.run(id)
        await acknowledged(lambda: run.result(PATIENCE_S))
        self.histories[id] = await acknowledged(run.history)
        assert await acknowledged(lambda: form_of(self.mesh, id)) == "plain"

    async def start(self, id, **options):
        input = {"seed": str(self.rng.random()), **self.rng.choice(SHAPES)}
        await acknowledged(lambda: self.mesh.start(id.partition("-")[0], input, id=id, **options))
        await self.note(id)

    async def fork(self, id):
        await acknowledged(lambda: self.mesh.run(id).fork("write.2", id=f"{id}-f{len(self.deleted)}"))
        await self.note(f"{id}-f{len(self.deleted)}")
        assert self.histories[f"{id}-f{len(self.deleted)}"][1] == self.histories[id][1]

    async def replace(self, id):
        del self.histories[id]
        await self.start(id, on_conflict="replace")

    async def erase(self, id):
        del self.histories[id]
        await acknowledged(lambda: self.mesh.erase(runs=[id]))
        self.deleted.add(id)

    async def prune(self):
        """Pruned reports are still read from the archive."""
        cli = Cli(self.mesh.url, self.mesh.namespace)
        await asyncio.to_thread(cli, "prune", "--older-than", "9h", "-w", "report", "-y")

    async def switch(self):
        self.seen["unpacked"] += (await acknowledged(lambda: turn_off(self.mesh.store, self.mesh.keys)))[0]
        await eventually(self.turned_on, PATIENCE_S)

    async def turned_on(self):
        with suppress(ConfigError, StoreUnavailable):
            await turn_on(self.mesh.store, self.mesh.keys)
            return True

    async def read(self, id):
        expected = self.histories[id]
        self.seen[await form_of(self.mesh, id)] += 1
        try:
            same = await self.mesh.run(id).history() == expected
        except RunNotFound:
            same = False
        # The run may have been erased or replaced meanwhile.
        assert same or self.histories.get(id) is not expected, id

    async def keep_reading(self):
        while True:
            with suppress(StoreUnavailable):
                await self.read(self.rng.choice([*self.histories]))
            await asyncio.sleep(0.01)

    async def play(self, round):
        await asyncio.gather(*(self.start(f"{name}-{round}-{n}") for name in ("report", "draft") for n in range(6)))
        if round:
            originals = sorted(id for id in self.histories if "-f" not in id and f"-{round}-" not in id)
            forked, replaced, erased = self.rng.sample(originals, 3)
            await asyncio.gather(self.fork(forked), self.replace(replaced), self.prune())
            await self.erase(erased)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "topology"), [("directory", "server"), ("s3", "cluster")])
async def test_histories_stay_the_same_through_packing_crashes_and_storage_outages(request, kind, topology):
    rng = random.Random(f"{request.config.getoption('--chaos-seed')} {kind}")
    async with staged(request, kind, topology, rng, "packing_app", movable=True) as (mesh, fleet, storage):
        users, clock = Users(mesh, rng), await MeshClock.take(mesh)
        await users.play(0)
        async with asyncio.TaskGroup() as group:
            reader = group.create_task(users.keep_reading())
            for round in range(1, ROUNDS):
                await acknowledged(lambda: clock.jump(hours=2))
                playing = asyncio.gather(users.play(round), *([users.switch()] if round % 3 == 0 else []))
                await asyncio.sleep(rng.uniform(0, 2))
                faults = [rng.choice(storage.faults), rng.choice([fleet.killed_agent, fleet.killed_redis])]
                await asyncio.gather(playing, strike(rng.sample(faults, 2), rng))
            reader.cancel()

        async def agents_have_packed_everything():
            await clock.jump(minutes=20)
            return "plain" not in [await form_of(mesh, id) for id in users.histories]

        await eventually(agents_have_packed_everything, PATIENCE_S)
        for id in users.histories:
            await users.read(id)
        for id in users.deleted:
            assert (await mesh.run(id).history(), await form_of(mesh, id)) == ([], "gone")
        assert all(users.seen[what] for what in ("plain", "compressed", "stub", "gone", "unpacked")), users.seen
