"""Workflow runs: throughput and step latency."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from statistics import median
from typing import Any

from ops.bench import timing_clients
from ops.bench.figures import Figure
from ops.bench.process import Child, Server, until
from ops.bench.workload_size import Size
from streammesh import Run
from streammesh.runs.engine.execution import Execution
from streammesh.serialization import codec
from streammesh.wire.keys import Keys

__all__ = ["measure", "run_flows", "serving"]

Say = Callable[[str], None]


@contextmanager
def serving(
    agents: int, start: Callable[[], AbstractContextManager[Server]] = Server, **options: Any
) -> Iterator[tuple[Server, list[Child]]]:
    """Start a server and agents, and wait until the agents are ready."""
    with start() as server:
        children = [server.child("flows-agent", **options) for _ in range(agents)]
        for child in children:
            child.ready().say("go")
        until(lambda: asyncio.run(timing_clients.ready(server.url)) == agents, 30.0, "the agents are ready", pause=0.1)
        yield server, children


def run_flows(server: Server, **options: Any) -> Any:
    child = server.child("flows", **options).ready()
    child.say("go")
    return child.hear(180.0)


def measure(size: Size, say: Say) -> list[Figure]:
    """Measure throughput and step latency."""
    found: dict[str, list[float]] = {}

    def add(name: str, value: float) -> None:
        found.setdefault(name, []).append(value)

    for turn in range(size.rounds):
        say(f"runs, round {turn + 1} of {size.rounds}")
        with serving(2) as (server, _):
            report = run_flows(server, workflow="chain", steps=1, count=size.flows, at_once=256)
            add("one-step workflows", size.flows / report["seconds"])
        with serving(1) as (server, _):
            chains = run_flows(server, workflow="chain", steps=10, count=size.chains, at_once=1)["took"]
            add("chain of ten remote steps, p50", median(chains))
            add("one sequential remote step, p50", median(chains) / 10)
            report = run_flows(server, workflow="local", steps=20, count=size.flows // 10, at_once=64)
            add("local steps over many runs", size.flows // 10 * 20 / report["seconds"])
            for name, workflow in (("gather", "spread"), ("map", "mapped")):
                took, claims = [], []
                for _ in range(3):
                    before = _claims(server)
                    # The first of the two runs is a warm-up.
                    report = run_flows(server, workflow=workflow, steps=size.fan, count=1, at_once=1)
                    took.append(report["took"][0] / 1000)
                    claims.append(_claims(server) - before)
                add(f"{name} of {size.fan:,}", median(took))
                add(f"claims of the run in a {name} of {size.fan:,}", median(claims) / 2)
        add("replay of a journal of 1,000 records", _replay())
        say("    " + ", ".join(f"{name} {values[-1]:,.3g}" for name, values in found.items()))
    fan = f"{size.fan:,}"
    return [
        Figure.shown("one-step workflows", "/s", found["one-step workflows"]),
        Figure.shown("chain of ten remote steps, p50", "ms", found["chain of ten remote steps, p50"]),
        Figure.shown("one sequential remote step, p50", "ms", found["one sequential remote step, p50"]),
        Figure.shown("local steps over many runs", "/s", found["local steps over many runs"]),
        Figure.shown(f"gather of {fan} calls", "s", found[f"gather of {fan}"]),
        Figure.at_most(
            f"claims of the run in a gather of {fan}", "", found[f"claims of the run in a gather of {fan}"], 140
        ),
        Figure.shown(f"map of {fan} calls", "s", found[f"map of {fan}"]),
        Figure.at_most(f"claims of the run in a map of {fan}", "", found[f"claims of the run in a map of {fan}"], 5),
        Figure.shown("replay of a journal of 1,000 records", "ms", found["replay of a journal of 1,000 records"]),
    ]


def _claims(server: Server) -> int:
    """Return the number of run claims so far."""
    keys = list(server.client.scan_iter("{mesh}:run:*", count=1000))
    return sum(int(server.client.hget(key, "attempt") or 0) for key in keys)


def _replay() -> float:
    """Return the milliseconds to replay a journal of 1,000 records, from 499 sequential calls."""

    async def steps(run: Run, count: int) -> int:
        for n in range(count):
            await run.call("noop", n=n)
        return count

    at = "2026-01-01T00:00:00.000Z"
    records: list[dict[str, Any]] = [
        {"what": "start", "workflow": "w", "version": 1, "input": {"count": 499}, "at": at}
    ]
    for n in range(499):
        records.append({"what": "call", "path": f"noop.{n}", "name": "noop", "payload": {"n": n}, "after": n})
        records.append({"what": "done", "of": f"noop.{n}", "result": n, "at": at})
    texts = [codec.encode(record).decode() for record in records]
    keys = Keys("mesh")
    took = []
    for _ in range(5):
        execution = Execution("r", lambda execution, input: steps(Run(execution, keys), **input))
        began = time.perf_counter()
        execution.load(texts)
        took.append((time.perf_counter() - began) * 1000)
        assert execution.done, "the replay comes to the end"
        execution.close()
    return median(took)
