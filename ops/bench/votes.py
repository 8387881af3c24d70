"""Votes: the time from the question to the decision, with nine agents in nine processes."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from statistics import median, quantiles
from typing import Any

from ops.bench.figures import Figure
from ops.bench.process import Server
from ops.bench.workload_size import Size
from streammesh import Agent, Ballot, Mesh
from streammesh.testing import working

__all__ = ["ROLES", "measure"]

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]
VOTERS = 9


async def voter(url: str, say: Say, heard: Heard) -> None:
    """Vote for the first option until standard input is closed."""
    agent = Agent("voter")

    @agent.votes()
    async def vote(ballot: Ballot) -> str:
        return ballot.options[0]

    async with Mesh.connect(url, patience=None, name="bench-voter") as mesh, working(mesh, agent, timeout=60.0):
        say("ready")
        await heard()


async def ask(url: str, say: Say, heard: Heard, *, method: str, count: int) -> None:
    """Hold ``count`` votes in sequence. Report the ms and the number of ballots of each."""
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()
        took: list[float] = []
        ballots: list[int] = []
        # The first five votes warm up the connections and the script cache.
        for turn in range(-5, count):
            began = time.perf_counter()
            decision = await mesh.vote("?", ["yes", "no"], method=method)
            if turn >= 0:
                took.append((time.perf_counter() - began) * 1000)
                ballots.append(decision.ballots)
        say({"took": took, "ballots": ballots})


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure unanimous votes, which wait for the last ballot, and majority votes, which wait for the fifth."""
    found: dict[str, list[float]] = {"all": [], "tail": [], "majority": []}
    for turn in range(size.rounds):
        say(f"votes, round {turn + 1} of {size.rounds}")
        with Server() as server:
            for child in [server.child("voter") for _ in range(VOTERS)]:
                child.ready()
            for method in ("unanimity", "majority"):
                client = server.child("ask", method=method, count=size.votes).ready()
                client.say("go")
                report = client.hear(120.0)
                if method == "majority":
                    found["majority"].append(median(report["took"]))
                    continue
                assert set(report["ballots"]) == {VOTERS}, "unanimity has every ballot"
                found["all"].append(median(report["took"]))
                found["tail"].append(quantiles(report["took"], n=100)[98])
    return [
        Figure.shown(f"a vote of {VOTERS} agents that all answer, p50", "ms", found["all"]),
        Figure.shown("the same, p99", "ms", found["tail"]),
        Figure.shown(f"a majority of {VOTERS} agents, p50", "ms", found["majority"]),
    ]


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"voter": voter, "ask": ask}
