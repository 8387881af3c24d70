"""Moves endless runs that the previous release has started to version 2, while signals arrive and processes are killed.

    python -m tests.releases.moving_runs --seed 3 --runs 1000 --kills 20

Every run must read each signal once and in order, although each is sent again in a later generation. Agents of both
releases finish the runs without version 1. The archive must have every generation that the current code has ended.
"""

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from streammesh import Mesh
from tests.limits.chats import lines_left
from tests.releases.release_code import HERE, PREVIOUS_RELEASE, ROOT, release_python, unpack_release
from tests.support.driven_archive import archived, waiting
from tests.support.eventually import eventually
from tests.support.servers import Server

START = """
import sys
from streammesh.sync import Mesh
with Mesh.connect(sys.argv[1]) as mesh:
    for n in range(int(sys.argv[2])):
        mesh.start("subscription", {"numbers": [], "keys": []}, id=f"s{n}", key=f"s{n}", headers={"customer": str(n)})
"""
#: The ticks that have been sent when the old agent stops, when version 1 is removed, and at the end. A generation
#: reads two, so the first two deployments end in the middle of one.
OLD_TICKS, MOVING_TICKS, ALL_TICKS = 3, 9, 12


class Scenario:
    def __init__(self, stack, folder, redis, mesh, seed, runs):
        self.stack, self.folder, self.redis, self.mesh = stack, folder, redis, mesh
        self.chance, self.ids, self.faults = random.Random(seed), [f"s{n}" for n in range(runs)], Counter()
        self.timeout = 60 + runs / 2
        self.log = stack.enter_context((folder / "agents.log").open("a"))

    def agent(self, deployment, env=None):
        words = release_python(str(HERE / "moving_app.py"), deployment, self.redis.url, self.mesh.store.external.url)
        env = env or os.environ | {"PYTHONPATH": str(ROOT)}
        process = self.stack.enter_context(subprocess.Popen(words, env=env, cwd=self.folder, stderr=self.log))
        self.stack.callback(process.kill)
        return process

    async def tick(self, number, ids):
        """Send a signal, and repeat one from two generations ago."""
        for repeated in (number, number - 4)[: 1 + (number >= 4)]:
            sent = (self.mesh.run(id).signal("tick", repeated, id=f"tick-{repeated}") for id in ids)
            assert set(await asyncio.gather(*sent)) == {"ok" if repeated == number else "duplicate"}

    async def until_parked_in(self, generation):
        async def parked():
            reads = [("HMGET", self.mesh.keys.run(id), "state", "generation") for id in self.ids]
            heads = {tuple(head) for head in await self.mesh.store.commands(reads)}
            assert not {state for state, _ in heads} & {"failed", "stuck", "cancelled"}, heads
            return heads == {("parked", str(generation))}

        await eventually(parked, self.timeout, f"all runs are in generation {generation}")

    async def move(self, kills):
        """Deploy the code that moves the runs, and kill an agent or Redis right after some batches of signals."""
        agents = [self.agent("moving") for _ in range(2)]
        size = max(1, len(self.ids) // 10)
        batches = [(n, at) for n in range(OLD_TICKS, MOVING_TICKS) for at in range(0, len(self.ids), size)]
        # The first tick moves the runs, so half of the kills go there.
        doomed = self.chance.sample(batches[:10], min(10, (kills + 1) // 2))
        doomed += self.chance.sample(batches[10:], kills - len(doomed))

        async def both_ready():
            ready = {peer.fields.get("pid") for peer in await self.mesh.agents() if peer.state == "ready"}
            return ready >= {str(agent.pid) for agent in agents}

        for number, at in batches:
            if (number, at) in doomed:
                await eventually(both_ready, self.timeout)
            await self.tick(number, self.ids[at : at + size])
            if (number, at) in doomed:
                await asyncio.sleep(self.chance.random() * size / 1000)
                self.faults[fault := "redis" if self.faults.total() % 4 == 3 else "agent"] += 1
                if fault == "redis":
                    self.redis.kill()
                    self.redis.start()
                else:
                    agents.pop(self.chance.randrange(2)).kill()
                    agents.append(self.agent("moving"))

        await self.until_parked_in(MOVING_TICKS // 2)
        assert not await self.mesh.runs("open", "subscription@1")
        return agents

    async def check(self):
        logs = [await self.mesh.run(id).result(self.timeout) for id in self.ids]
        for id, log in zip(self.ids, logs, strict=True):
            assert [number for number, _ in log] == list(range(ALL_TICKS)), (id, log)
        assert len({key for log in logs for _, key in log}) == len(logs) * ALL_TICKS
        assert len(await self.mesh.runs("succeeded", "subscription@2", limit=len(logs) + 1)) == len(logs)
        assert await lines_left(self.mesh) == []
        assert await self.mesh.store.command("HGET", f"{self.mesh.keys.prefix(0)}tally:subscription", "parked") == "0"

        async def all_archived():
            return not await waiting(self.mesh)

        await eventually(all_archived, self.timeout)
        kept = [(run.head.id, int(run.head.fields["generation"])) for run in await archived(self.mesh.store.external)]
        required = [*range(OLD_TICKS // 2, MOVING_TICKS // 2), ALL_TICKS // 2]
        assert len(kept) == len(set(kept))
        assert not {(id, generation) for id in self.ids for generation in required} - set(kept)
        return {"runs": len(logs), "signals": len(logs) * ALL_TICKS, "archived": len(kept), "kills": self.faults}


async def run(folder, *, seed, runs, kills):
    """Return counts. Raises AssertionError if a run has lost or repeated a signal."""
    (storage := folder / "storage").mkdir()
    old = unpack_release(PREVIOUS_RELEASE, folder / "release")
    with ExitStack() as stack:
        redis = Server("valkey", folder, {"appendfsync": "always"})
        redis.start()
        stack.callback(redis.stop)
        async with Mesh.connect(redis.url, storage=storage.as_uri()) as mesh:
            scenario = Scenario(stack, folder, redis, mesh, seed, runs)
            first = scenario.agent("first", old)
            starting = release_python("-c", START, redis.url, str(runs))
            await asyncio.to_thread(subprocess.run, starting, env=old, cwd=folder, check=True)
            for number in range(OLD_TICKS):
                await scenario.tick(number, scenario.ids)
            await scenario.until_parked_in(OLD_TICKS // 2)
            first.kill()

            for agent in await scenario.move(kills):
                agent.kill()
            for env in (old, None):
                scenario.agent("final", env)
            for number in range(MOVING_TICKS, ALL_TICKS):
                await scenario.tick(number, scenario.ids)
            for id in scenario.ids:
                # A caller that still names version 1.
                handle = await mesh.start("subscription", numbers=[], keys=[], id=id, signals=[("tick", None)])
                assert not handle.created
            return await scenario.check()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--runs", type=int, default=1000, help="at least 10")
    parser.add_argument("--kills", type=int, default=20, help="every fourth hits Redis; at most 60")
    options = vars(parser.parse_args())
    logs = Path(tempfile.mkdtemp(prefix="moving-runs-"))
    sys.stderr.write(f"logs: {logs}\n")
    sys.stdout.write(json.dumps(asyncio.run(run(logs, **options))) + "\n")
