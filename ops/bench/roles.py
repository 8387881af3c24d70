"""Roles: the throughput of three replicas against that of one. Each has one slot and a slow handler."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Server
from ops.bench.workload_size import Size
from streammesh import Agent, Mesh, Message, Run
from streammesh.testing import working

__all__ = ["ROLES", "measure"]

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]

HANDLER_S = 0.1


async def replica(url: str, say: Say, heard: Heard) -> None:
    """Answer slowly until standard input is closed."""
    agent = Agent("expert", slots=1)

    @agent.on("answer")
    def answer(message: Message) -> None:
        time.sleep(HANDLER_S)

    async with Mesh.connect(url, patience=None) as mesh, working(mesh, agent, timeout=60.0):
        say("ready")
        await heard()


async def panels(url: str, say: Say, heard: Heard, *, count: int) -> None:
    """Start ``count`` runs that each ask the role, and report the runs per second."""
    agent = Agent("flows")

    @agent.workflow("panel")
    async def panel(run: Run) -> None:
        await run.collect("answer", roles=["expert"])

    async with Mesh.connect(url) as mesh, working(mesh, agent, timeout=60.0):
        await (await mesh.start("panel")).result()
        say("ready")
        await heard()
        began = time.perf_counter()
        runs = await asyncio.gather(*(mesh.start("panel") for _ in range(count)))
        await asyncio.gather(*(run.result() for run in runs))
        say(count / (time.perf_counter() - began))


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    rates: dict[int, list[float]] = {1: [], 3: []}
    for turn in range(size.rounds):
        say(f"roles, round {turn + 1} of {size.rounds}")
        for replicas, found in rates.items():
            with Server() as server:
                for child in [server.child("replica") for _ in range(replicas)]:
                    child.ready()
                client = server.child("panels", count=size.panels).ready()
                client.say("go")
                found.append(client.hear(120.0))
    return [Figure.against("three replicas of a role", "runs/s", rates[3], "one replica", rates[1], least=2.7)]


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"replica": replica, "panels": panels}
