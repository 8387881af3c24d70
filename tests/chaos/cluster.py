"""`python -m tests.chaos.cluster` starts a long chaos run on a Redis Cluster with three replicated primaries.

Agents are killed and frozen, primaries are killed, frozen and replaced, and slots migrate. The seed decides the order.
All replicas confirm each write (`replicas:1`), so no single failover may lose a task or change a delivered result. A
server fault starts only when all replicas have caught up. Agent faults happen at any time.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from streammesh import Agent, Mesh
from streammesh.wire.hash_slots import slot_of
from tests.chaos.idle_types import declare_idle_types
from tests.support import programs
from tests.support.eventually import eventually
from tests.support.server_faults import FAULTS
from tests.support.steady_work import Work
from tests.support.topologies import Cluster

__all__ = ["Outcome", "play"]

ROOT = Path(__file__).resolve().parents[2]
LEASE = 5.0
AGENTS = 3

#: Shares of the whole. Agents are killed by SIGKILL, and frozen for longer than a lease.
SHARES = {
    "agent killed": 40,
    "agent frozen": 8,
    "failover": 15,
    "forced failover": 8,
    "takeover": 6,
    "killed": 6,
    "frozen": 3,
    "half moved": 6,
    "moved at once": 6,
    "not moved": 2,
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a run. ``lost`` tasks did not succeed; of ``twice`` the caller got another result than the
    record has. ``left`` entries lie in streams though nothing is to be done."""

    tasks: int
    faults: Counter[str]
    lost: int
    twice: int
    left: int
    seconds: float

    def __str__(self) -> str:
        said = ", ".join(f"{count} {kind}" for kind, count in self.faults.most_common())
        return (
            f"{self.tasks} tasks, {self.faults.total()} faults, {self.seconds:.0f} s: lost {self.lost}, "
            f"twice {self.twice}, left over {self.left}\n  {said}"
        )


class Agents:
    """Processes that do ``note``; each that is killed is replaced."""

    def __init__(self, url: str, log: Path) -> None:
        self._url = url
        self._log = log
        self._running = [self._begun() for _ in range(AGENTS)]

    def _begun(self) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            command = [sys.executable, "-m", "tests.chaos.cluster", "--agent", self._url]
            return programs.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    async def suffer(self, kind: str, at: int) -> None:
        """A fault of the agent with that number."""
        one = self._running[at]
        if kind == "agent killed":
            one.kill()
            one.wait()
            self._running[at] = self._begun()
            return
        one.send_signal(signal.SIGSTOP)
        await asyncio.sleep(1.2 * LEASE)
        one.send_signal(signal.SIGCONT)

    def end(self) -> None:
        for one in self._running:
            one.kill()
            one.wait()


async def play(
    folder: Path, seed: int, tasks: int, faults: int, minutes: float = 15.0, say: Callable[[str], None] = lambda _: None
) -> Outcome:
    """Do the tasks while the faults happen. After so many ``minutes`` no fault begins any more."""
    began = time.monotonic()
    done: Counter[str] = Counter()
    # On a busy machine nodes answer late; a failover that nobody asked for would be a second one at the same time.
    with Cluster("valkey", folder / "nodes", timeout=4000) as cluster:
        async with Mesh.connect(cluster.url, patience=60, durability="replicas:1") as mesh:
            work, agents = Work(mesh), Agents(cluster.url, folder / "agents.log")
            try:
                await eventually(lambda: _ready(mesh, AGENTS), timeout=60)
                async with asyncio.TaskGroup() as group:
                    group.create_task(_send(work, tasks, faults))
                    dice = random.Random(seed)
                    for number, kind in enumerate(dice.choices(list(SHARES), list(SHARES.values()), k=faults), 1):
                        if time.monotonic() - began > 60 * minutes:
                            break
                        # The faults last as long as the load.
                        await eventually(partial(_has_sent, work, tasks * (number - 1) // faults), timeout=300)
                        say(f"{number:>4}/{faults} {kind:<16} {len(work.results)} of {len(work.sent)} tasks are done")
                        if kind.startswith("agent"):
                            # Else nobody would work on a machine where agents take long to begin.
                            await eventually(lambda: _ready(mesh, 2), timeout=60)
                            group.create_task(agents.suffer(kind, dice.randrange(AGENTS)))
                        else:
                            await _hit(cluster, mesh, kind, dice.randrange(mesh.keys.shards))
                        done[kind] += 1
                        await asyncio.sleep(dice.uniform(0.1, 0.6))
                await work.finished(300)
                lost, twice = await work.judged()
                streams = [("XLEN", mesh.keys.tasks("note", "normal", shard)) for shard in range(mesh.keys.shards)]
                left = sum(await mesh.store.commands(streams))
            finally:
                agents.end()
    return Outcome(len(work.sent), done, lost, twice, left, time.monotonic() - began)


def _has_sent(work: Work, count: int) -> bool:
    return len(work.sent) >= count


async def _ready(mesh: Mesh, count: int) -> bool:
    return sum(agent.state == "ready" for agent in await mesh.agents()) >= count


async def _send(work: Work, tasks: int, faults: int) -> None:
    """Spread the tasks over the time of the faults; never more than five hundred are under way."""
    began, pace, shards = time.monotonic(), faults * 1.5 / tasks, work.mesh.keys.shards
    while len(work.sent) < tasks:
        due = min(tasks, 1 + int((time.monotonic() - began) / pace), 500 + len(work.results))
        for number in range(len(work.sent), due):
            work.send(number % shards)
        await asyncio.sleep(0.05)


async def _hit(cluster: Cluster, mesh: Mesh, kind: str, shard: int) -> None:
    """A fault of the server that holds the shard, once all replicas have their data."""
    await asyncio.to_thread(cluster.settled)
    slot = slot_of(mesh.keys.prefix(shard))
    await asyncio.to_thread(lambda: FAULTS[kind](cluster, cluster.owner(slot), slot))


def serve(url: str) -> int:
    """An agent; each time that a task runs it has another result."""
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(process)d %(levelname)s %(message)s")
    agent = Agent("noter", lease=LEASE)
    declare_idle_types(agent)

    @agent.capability("note")
    async def note(id: str) -> str:
        await asyncio.sleep(random.uniform(0.0, 0.05))
        return f"{os.getpid()} {time.monotonic_ns()}"

    return agent.run(f"{url}?durability=replicas:1")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.cluster", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--seed", type=int, default=1, help="decides the faults (default: %(default)s)")
    parser.add_argument("--tasks", type=int, default=20_000, help="how many tasks (default: %(default)s)")
    parser.add_argument("--faults", type=int, default=200, help="how many faults (default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=15.0, help="no fault begins later (default: %(default)g)")
    parser.add_argument("--agent", metavar="URL", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.agent:
        return serve(given.agent)
    logging.getLogger("streammesh").setLevel(logging.CRITICAL)
    folder = Path(tempfile.mkdtemp(prefix="chaos-"))

    def say(line: str) -> None:
        sys.stderr.write(f"{line}\n")

    outcome = asyncio.run(play(folder, given.seed, given.tasks, given.faults, given.minutes, say))
    good = (outcome.lost, outcome.twice, outcome.left) == (0, 0, 0)
    sys.stdout.write(f"{outcome}\n{'' if good else f'  servers and logs: {folder}'}\n")
    if good:
        shutil.rmtree(folder)
    return int(not good)


if __name__ == "__main__":
    sys.exit(main())
