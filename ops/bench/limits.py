"""Limits: their overhead, how soon a freed slot is reused, fairness between keys, and strict order despite kills."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import tenacity

from ops.bench import timing_clients
from ops.bench.figures import Figure
from ops.bench.load import payloads
from ops.bench.noop_agent import NAME
from ops.bench.process import Server, quiet, until
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, TaskContext
from streammesh.testing import working

__all__ = ["ROLES", "measure"]

Say = Callable[[str], None]

#: The agents per process that compete for one slot, and the seconds for which a task holds the slot.
TOGETHER, WORK = 10, 0.005
#: The number of tasks of the key that is enqueued last.
LATE = 100
#: The number of agents in the strict-order case, and how many of them are killed.
CREW, KILLS = 3, 3


def _agent(slots: int, ledger: str) -> Agent:
    # A short lease lets the other agents take over quickly after a kill.
    agent, begun = Agent("bench", slots=slots, lease=2.0 if ledger else 10.0), 0
    agent.limit("wide", concurrency=1_000_000)
    agent.limit("one", concurrency=1)
    agent.limit("chat", each="key", strict=True)
    book = os.open(ledger or os.devnull, os.O_WRONLY | os.O_APPEND)

    @agent.capability("noop")
    async def noop(n: str) -> str:
        return n

    @agent.capability("limited", limits=["wide"])
    async def limited(n: str) -> str:
        return n

    @agent.capability("turn", limits=["one"])
    async def turn(n: str) -> tuple[int, int]:
        began = time.monotonic_ns()
        await asyncio.sleep(WORK)
        return began, time.monotonic_ns()

    @agent.capability("share", fair=True)
    async def share(n: str) -> int:
        nonlocal begun
        begun += 1
        return begun

    policy = tenacity.Retrying(wait=tenacity.wait_fixed(0.01), stop=tenacity.stop_after_attempt(9))

    @agent.capability("say", limits=["chat"], retry=policy)
    async def say(n: int, ctx: TaskContext) -> None:
        # A single write keeps the lines of different processes apart.
        os.write(book, f"{ctx.key} {n}\n".encode())
        if n % 5 == 0 and not ctx.failures:
            raise RuntimeError("one in five fails once")

    return agent


async def serve(
    url: str,
    say: Callable[[Any], None],
    heard: Callable[[], Awaitable[str]],
    *,
    agents: int = 1,
    slots: int = 16,
    ledger: str = "",
) -> None:
    """Run agents until standard input is closed. Strictly ordered tasks log their start in the file ``ledger``."""
    mesh = Mesh.connect(url, patience=None, name=NAME)
    async with mesh, working(mesh, *(_agent(slots, ledger) for _ in range(agents)), timeout=60.0):
        say("ready")
        await heard()


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"limited-agent": serve}


def measure(size: Size, say: Say) -> list[Figure]:
    """Compare a limited task with a plain task, and measure the other guarantees of limits."""
    rates: dict[str, list[float]] = {"noop": [], "limited": []}
    costs: dict[str, list[float]] = {"noop": [], "limited": []}
    for turn in range(size.rounds):
        for capability, found in rates.items():
            quiet(size.patience)
            rate, cost = _drain(size, capability)
            found.append(rate)
            costs[capability].append(cost)
            say(f"limits, round {turn + 1} of {size.rounds}: {capability}")
            say(f"    {rate:,.0f}/s, server {cost:.3f} s for 10,000, with their enqueueing")
    say(f"limits: {size.waiting} agents wait for one slot")
    gaps = _gaps(size)
    say(f"limits: {LATE} tasks behind {size.behind:,} of another key")
    last = _last_place(size)
    say(f"limits: {size.keys} keys with {size.tasks_per_key} tasks each in strict order, {KILLS} agents are killed")
    wrong, rate = _out_of_order(size)
    return [
        Figure.shown("tasks with one limit", "/s", rates["limited"]),
        Figure.against(
            "server CPU of one, enqueued and done", "s/10,000", costs["limited"], "without limit", costs["noop"], most=2
        ),
        Figure.shown("from a freed slot to the next start, median", "ms", [gaps[len(gaps) // 2]]),
        Figure.shown("the same, p99", "ms", [gaps[int(len(gaps) * 0.99)]]),
        Figure.at_most(f"starts until the last of {LATE} late ones has begun", "", [last], 2 * LATE + 16),
        Figure.at_most("tasks out of their strict order", "", [wrong], 0),
        Figure.shown("tasks in strict order, with failures and kills", "/s", [rate]),
    ]


def _drain(size: Size, capability: str) -> tuple[float, float]:
    """Return the tasks per second and the Redis CPU seconds per 10,000 tasks, from enqueue to completion."""
    with Server() as server:
        asyncio.run(timing_clients.pause(server.url, capability))
        server.child("limited-agent", slots=size.slots).ready()
        cpu = server.cpu
        asyncio.run(timing_clients.fill(server.url, size.drain, capability))
        began = time.perf_counter()
        asyncio.run(timing_clients.resume(server.url, capability))

        def drained() -> bool:
            waiting = server.client.exists(f"{{mesh}}:wait:{capability}")
            return not waiting and server.client.xlen(f"{{mesh}}:tasks:{capability}") == 0

        until(drained, 300.0, f"{size.drain:,} tasks are done", pause=0.005)
        rate = size.drain / (time.perf_counter() - began)
        return rate, (server.cpu - cpu) / size.drain * 10_000


async def _results(url: str, capability: str, count: int, key: str | None = None) -> list[Any]:
    async with Mesh.connect(url, name="bench-look") as mesh:
        return await mesh.results(await mesh.enqueue_many(capability, payloads(count), key=key))


def _gaps(size: Size) -> list[float]:
    """Return the sorted gaps, in ms, between consecutive tasks that share a single slot."""
    with Server() as server:
        for begun in range(0, size.waiting, TOGETHER):
            server.child("limited-agent", agents=min(TOGETHER, size.waiting - begun)).ready()
        times = sorted(asyncio.run(_results(server.url, "turn", size.turns)))
        return sorted((later[0] - earlier[1]) / 1e6 for earlier, later in pairwise(times))


def _last_place(size: Size) -> int:
    """Return how many tasks had started when the last task of the late key started."""
    with Server() as server:
        asyncio.run(timing_clients.pause(server.url, "share"))
        server.child("limited-agent").ready()

        async def race() -> int:
            async with Mesh.connect(server.url, name="bench-look") as mesh:
                await mesh.enqueue_many("share", payloads(size.behind), key="early")
                late = await mesh.enqueue_many("share", payloads(LATE), key="late")
                await mesh.resume("share")
                return max(await mesh.results(late))

        return asyncio.run(race())


def _longer(ledger: Path, lines: int) -> bool:
    return ledger.read_bytes().count(b"\n") > lines


def _out_of_order(size: Size) -> tuple[int, float]:
    """Return the number of tasks that overtook an earlier task with the same key, and the tasks per second."""
    with Server() as server, tempfile.NamedTemporaryFile() as ledger:
        path = Path(ledger.name)
        crew = [server.child("limited-agent", ledger=ledger.name).ready() for _ in range(CREW)]

        async def speak() -> float:
            async with Mesh.connect(server.url, name="bench-look") as mesh:
                began, tasks = time.perf_counter(), []
                for n in range(size.tasks_per_key):
                    tasks += await asyncio.gather(
                        *(mesh.enqueue("say", n=n, key=f"k{key}") for key in range(size.keys))
                    )
                waiting = asyncio.create_task(mesh.results(tasks))
                for kill in range(KILLS):
                    begun = partial(_longer, path, len(tasks) * (kill + 1) // (KILLS + 2))
                    await asyncio.to_thread(until, begun, 120.0, "enough tasks have begun")
                    crew.pop(0).kill()
                    crew.append(await asyncio.to_thread(server.child("limited-agent", ledger=ledger.name).ready))
                await waiting
                return len(tasks) / (time.perf_counter() - began)

        rate = asyncio.run(speak())
        begun: dict[str, list[int]] = defaultdict(list)
        for line in path.read_text().splitlines():
            key, n = line.split()
            begun[key].append(int(n))
        # A task that failed or lost its agent starts again before its successor, so repeats are in order.
        return sum(later < earlier for ns in begun.values() for earlier, later in pairwise(ns)), rate
