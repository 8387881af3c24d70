"""Limits while agent processes are killed or frozen and servers restart. An external ledger records every attempt.

Seed 0 always runs. With --slow, 20 seeds run.
"""

from __future__ import annotations

import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.wire.hash_slots import slot_of
from tests.limits.ledger import APP, Ledger
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.topologies import Cluster, ask

pytestmark = pytest.mark.anyio

AGENTS, KEYS, MOST = 3, 4, 3
SEEDS = [0, *(pytest.param(seed, marks=[pytest.mark.slow, pytest.mark.timeout(300)]) for seed in range(1, 20))]


class Crew:
    """Three agents' processes at ``url``."""

    def __init__(self, url: str, namespace: str, ledger: Ledger) -> None:
        self._words = [sys.executable, "-c", APP, url, namespace, str(ledger.path)]
        self._ledger = ledger
        self._seen = 0
        self.agents = [self._start() for _ in range(AGENTS)]

    def _start(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self._words, stderr=subprocess.DEVNULL)

    async def at_work(self) -> None:
        """Until 20 more lines are written than at the last call."""
        await eventually(lambda: len(self._ledger) > self._seen + 20, timeout=30)
        self._seen = len(self._ledger)

    def kill(self, dice: random.Random) -> None:
        """Kill one, and start another."""
        victim = self.agents.pop(dice.randrange(AGENTS))
        victim.kill()
        victim.wait()
        self.agents.append(self._start())

    async def freeze(self, mesh: Mesh, dice: random.Random) -> subprocess.Popen[bytes]:
        """Let one stand still until its lease is over; returns it."""

        async def ready() -> set[str]:
            return {one.id for one in await mesh.agents() if one.state == "ready"}

        async def complete() -> set[str]:
            return found if len(found := await ready()) == AGENTS else set()

        before = await eventually(complete, timeout=60)
        victim = dice.choice(self.agents)
        victim.send_signal(signal.SIGSTOP)

        async def missed() -> bool:
            return bool(before - await ready())

        await eventually(missed, timeout=30)
        return victim


@contextmanager
def working(url: str, namespace: str, ledger: Ledger) -> Iterator[Crew]:
    crew = Crew(url, namespace, ledger)
    try:
        yield crew
    finally:
        for agent in crew.agents:
            agent.send_signal(signal.SIGCONT)
            agent.terminate()
        for agent in crew.agents:
            agent.wait(30)


class Load:
    """Tasks that are enqueued some at a time, those of `say` for some keys in turn."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self.tasks: list[object] = []
        self.count = 0

    async def more(self, count: int = 40) -> None:
        numbers = range(self.count, self.count + count)
        self.tasks += await self._mesh.enqueue_many("ask", [{"n": n} for n in numbers])
        for n in numbers:
            self.tasks.append(await self._mesh.enqueue("say", n=n, key=f"k{n % KEYS}"))
        self.count += count


async def judge(mesh: Mesh, ledger: Ledger, count: int) -> None:
    """Nothing is left behind, no more ran than the limits say, and the order of each key was kept."""
    states = await mesh.limits.all()
    assert [(one.name, one.holders, one.waiting) for one in states] == [("api", (), 0), ("chat", (), 0)]
    assert ledger.most_at_once("ask") == {"-": MOST}
    assert set(ledger.most_at_once("say").values()) == {1}
    assert ledger.order("say") == {f"k{key}": list(range(key, count, KEYS)) for key in range(KEYS)}


@pytest.fixture
def own_server(tmp_path: Path) -> Iterator[Server]:
    (tmp_path / "server").mkdir()
    found = Server("valkey", tmp_path / "server")
    found.start()
    yield found
    found.kill()


@pytest.mark.costly
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.full
async def test_concurrency_limits_and_task_order_hold_despite_agent_crashes_and_redis_restarts(
    own_server: Server, namespace: str, tmp_path: Path, seed: int
) -> None:
    ledger, dice = Ledger(tmp_path / "ledger"), random.Random(seed)
    faults = ["kill", "freeze", "restart"] * (1 if seed == 0 else 2)
    dice.shuffle(faults)
    with working(own_server.url, namespace, ledger) as crew:
        async with Mesh.connect(own_server.url, namespace=namespace, patience=30) as mesh:
            await eventually(mesh.limits.all, timeout=30)
            load = Load(mesh)
            for fault in faults:
                await load.more()
                await crew.at_work()
                if fault == "kill":
                    crew.kill(dice)
                elif fault == "restart":
                    own_server.kill()
                    own_server.start()
                else:
                    frozen = await crew.freeze(mesh, dice)
                    # Others take over what it holds. Then it goes on, and knows nothing of that.
                    await load.more()
                    await crew.at_work()
                    frozen.send_signal(signal.SIGCONT)
            await mesh.results(load.tasks, timeout=60)  # type: ignore[arg-type]
            await judge(mesh, ledger, load.count)


@pytest.mark.costly
@pytest.mark.full
async def test_limit_holds_on_a_cluster_despite_agent_kills_and_a_failover(
    cluster: Cluster, namespace: str, tmp_path: Path
) -> None:
    cluster.settled()
    ledger, dice = Ledger(tmp_path / "ledger"), random.Random(1)
    with working(cluster.url, namespace, ledger) as crew:
        async with Mesh.connect(cluster.url, namespace=namespace, patience=30) as mesh:
            assert mesh.keys.shards == 6
            await eventually(mesh.limits.all, timeout=30)
            load = Load(mesh)
            await load.more(80)
            # These live in all shards.
            load.tasks += [await mesh.enqueue("ask", n=n, id=f"named-{n}") for n in range(10)]
            runs = [await mesh.start("survey", first=10 * n) for n in range(4)]
            await crew.at_work()
            crew.kill(dice)
            await crew.at_work()
            replica = cluster.replica(cluster.owner(slot_of(mesh.keys.prefix())))
            ask(replica, "CLUSTER", "FAILOVER")
            await eventually(lambda: ask(replica, "ROLE")[0] == "master", timeout=30)
            crew.kill(dice)
            await mesh.results(load.tasks, timeout=60)  # type: ignore[arg-type]
            for n, run in enumerate(runs):
                assert await run.result(timeout=60) == [10 * n, 10 * n + 1, 10 * n + 2]
            await judge(mesh, ledger, load.count)
