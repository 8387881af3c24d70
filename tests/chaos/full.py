"""Producers that never slow down fill a small Redis, while agents are killed and replaced.

    python -m tests.chaos.full --server redis --megabytes 32 --rounds 3 --kills 4 --seed 1

The agents start only when the server is full, and the accepted runs need several times its memory to finish. All
accepted work must finish, the memory must stay within the headroom, and the server must accept work again by itself.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from redis.asyncio import Redis

from streammesh import Mesh
from streammesh.errors import ServerFull
from streammesh.store.headroom import HeadroomUse
from tests.support.servers import Server

ROOT = Path(__file__).parents[2]
#: The results of running work and the buffers of connections come on top of the headroom.
IN_PROGRESS_BYTES = 2_500_000
#: The run fails if nothing finishes for this long.
STALL_S = 45.0


@dataclass
class Report:
    """``limit`` and ``peak`` are in bytes. ``first`` is the work that was accepted before the first refusal."""

    limit: int
    peak: int = 0
    first: int = 0
    refused: int = 0
    kills: int = 0
    accepted: set[str] = field(default_factory=set)
    finished: set[str] = field(default_factory=set)
    #: The keys of dead letters and of work that is still open at the end.
    left: list[str] = field(default_factory=list)

    def problems(self) -> list[str]:
        ceiling = self.limit + HeadroomUse(0, self.limit).headroom + IN_PROGRESS_BYTES
        checks = {
            f"{len(self.accepted - self.finished)} accepted items did not finish": self.accepted - self.finished,
            f"{len(self.finished - self.accepted)} refused items ran": self.finished - self.accepted,
            f"the memory reached {self.peak} bytes, above {ceiling}": self.peak > ceiling,
            "the server did not accept work again": len(self.accepted) <= self.first,
            f"work is dead or open: {self.left[:5]}": self.left,
        }
        return [text for text, failed in checks.items() if failed]


class Chaos:
    def __init__(self, mesh: Mesh, redis: Redis, folder: Path, limit: int, size: int, seed: int) -> None:
        self.mesh, self.redis, self.folder, self.size = mesh, redis, folder, size
        self.random, self.report, self.numbers = random.Random(seed), Report(limit), count()
        self.ledger = folder / "ledger"
        self.ledger.touch()
        self.agents: list[subprocess.Popen[bytes]] = []
        self.unsignalled: list[str] = []
        self.producing = True

    def start_agent(self) -> None:
        command = [
            sys.executable,
            "-m",
            "streammesh",
            "-u",
            self.mesh.url,
            "agent",
            "--app",
            "tests.chaos.full_app:agent",
        ]
        env = os.environ | {"CHAOS_LEDGER": str(self.ledger), "CHAOS_SIZE": str(self.size)}
        with (self.folder / "agents.log").open("ab") as log:
            self.agents.append(subprocess.Popen(command, cwd=ROOT, env=env, stdout=log, stderr=log))

    def kill_agent(self) -> None:
        agent = self.agents.pop(self.random.randrange(len(self.agents)))
        agent.kill()
        agent.wait()

    async def offer(self) -> None:
        number, kind = next(self.numbers), self.random.random()
        name, text = f"w{number}", "i" * (self.size // 4)
        try:
            if kind < 0.4:
                await self.mesh.enqueue("leaf" if kind < 0.2 else "forward", name=name, text=text)
            else:
                fields = {"name": name, "text": text, "signalled": kind > 0.95, "large": number % 500 == 50}
                await self.mesh.start("pipeline", fields, id=name)
                self.unsignalled += [name] if fields["signalled"] else []
            self.report.accepted.add(name)
        except ServerFull:
            self.report.refused += 1

    async def produce(self) -> None:
        """Offer more work than the agents can do, whatever the server replies."""
        while self.producing:
            await asyncio.gather(*(self.offer() for _ in range(10)))
            await asyncio.sleep(0.01)

    async def look(self) -> None:
        """Send the missing signals, and read the ledger."""
        with suppress(ServerFull):
            while self.unsignalled:
                await self.mesh.run(self.unsignalled[0]).signal("go")
                self.unsignalled.pop(0)
        self.report.finished = set(self.ledger.read_text().split())
        await asyncio.sleep(0.1)

    async def until_finished(self, wanted: int) -> bool:
        progress, at = 0, time.monotonic()
        while len(self.report.finished) < wanted and time.monotonic() - at < STALL_S:
            await self.look()
            if len(self.report.finished) > progress:
                progress, at = len(self.report.finished), time.monotonic()
        return len(self.report.finished) >= wanted

    async def open_or_dead(self) -> list[str]:
        streams = [key async for key in self.redis.scan_iter(_type="stream", count=10_000)]
        work = [key for key in streams if key.split(":")[1] in ("tasks", "runs", "dead")]
        return [key for key in work if await self.redis.xlen(key)]

    async def run(self, agents: int, rounds: float, kills: int) -> Report:
        """Produce until ``rounds`` times the first filling has finished, and then wait for the rest."""
        report = self.report
        while not report.refused:
            await asyncio.gather(*(self.offer() for _ in range(10)))
        report.first = len(report.accepted)
        for _ in range(agents):
            self.start_agent()
        producer, goal = asyncio.create_task(self.produce()), int(rounds * report.first)
        for finished in sorted(self.random.randrange(1, goal) for _ in range(kills)):
            if not await self.until_finished(finished):
                break
            self.kill_agent()
            self.start_agent()
            report.kills += 1
        progressing = report.kills == kills and await self.until_finished(goal)
        self.producing = False
        await producer
        if progressing and await self.until_finished(len(report.accepted)):
            until = time.monotonic() + STALL_S
            while await self.open_or_dead() and time.monotonic() < until:
                await self.look()
        report.left, report.peak = await self.open_or_dead(), (await self.redis.info("memory"))["used_memory_peak"]
        return report


@contextmanager
def _server(flavour: str, folder: Path, limit: int) -> Iterator[Server]:
    # The buffer of an append-only file would count toward the peak, but not toward the limit.
    server = Server(flavour, folder, {"maxmemory": str(limit), "appendonly": "no"})
    server.start()
    try:
        yield server
    finally:
        server.kill()


async def run(
    folder: Path,
    server: str,
    megabytes: float,
    *,
    seed: int,
    size: int,
    agents: int,
    rounds: float,
    kills: int,
    shards: int,
) -> Report:
    limit = int(megabytes * 2**20)
    with _server(server, folder, limit) as small:
        async with (
            Redis.from_url(small.url, decode_responses=True) as redis,
            Mesh.connect(f"{small.url}?durability=primary", shards=shards) as mesh,
        ):
            chaos = Chaos(mesh, redis, folder, limit, size, seed)
            try:
                return await chaos.run(agents, rounds, kills)
            finally:
                while chaos.agents:
                    chaos.kill_agent()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", default="valkey", help="valkey, redis or the path of a server")
    parser.add_argument("--megabytes", type=float, default=32, help="maxmemory")
    parser.add_argument("--rounds", type=float, default=2, help="how many fillings must finish under load")
    for name, default in {"seed": 1, "size": 16_000, "agents": 2, "kills": 4, "shards": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    with tempfile.TemporaryDirectory() as folder:
        report = asyncio.run(run(Path(folder), **vars(parser.parse_args())))
        print(  # noqa: T201
            f"accepted {len(report.accepted)} ({report.first} before the first refusal), refused {report.refused}, "
            f"finished {len(report.finished)}, kills {report.kills}, peak {report.peak / report.limit:.1%} of maxmemory"
        )
        if problems := report.problems():
            print(*problems, Path(folder, "agents.log").read_text()[-4000:], sep="\n")  # noqa: T201
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
