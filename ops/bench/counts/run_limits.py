"""Counts what limits on runs cost Redis with a short and with a long backlog. Needs valgrind.

Each key has one run that holds its slot, and ten that wait. One turn starts a run at the back of a line and terminates
the holder, which wakes the next run. The idle counts are for one agent that has nothing to execute.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

from ops.bench.counts.callgrind import Callgrind, instructions
from ops.bench.counts.server_counts import ServerCounts
from ops.bench.process import Server
from streammesh import Agent, Mesh, Run
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.store.server_binary import find_server
from streammesh.testing import working

WAITING_PER_KEY, TURNS, IDLE_S = 10, 100, 20.0


def limited_agent(workflow: str) -> Agent:
    agent = Agent("count", lease=60.0)
    agent.limit("chat", each="key", strict=True)

    @agent.workflow(workflow, limits=["chat"])
    async def turn(run: Run) -> None: ...

    return agent


async def measure(server: Server, callgrind: Callgrind, keys: int) -> dict[str, float]:
    """Fill the lines of ``keys`` keys, and return the counts."""
    counts, pid = ServerCounts(server.client), server.process.pid
    async with Mesh.connect(server.url) as mesh:

        async def start(key: int, number: int) -> None:
            await mesh.start("turn", {}, key=f"{key:05}", id=f"{key:05}:{number:02}")

        await limited_agent("turn").serve(mesh, burst=True)
        # The first sweep of a mesh reads every record once, which is not an idle cost.
        await sweep_indexes(mesh.store, mesh.keys, 0, interval=0)
        for number in range(WAITING_PER_KEY + 1):
            for first in range(0, keys, 100):
                await asyncio.gather(*(start(key, number) for key in range(first, first + 100)))
        async with working(mesh, limited_agent("other")):
            before, began = counts.read(), time.monotonic()
            await asyncio.sleep(IDLE_S)
            idle = counts.since(before)["commands"] / (time.monotonic() - began)
        # The first round loads the scripts.
        for number in range(2):
            before = counts.read()
            callgrind.zero([pid])
            for key in range(0, keys, keys // TURNS):
                await start(key, WAITING_PER_KEY + 1 + number)
                await mesh.run(f"{key:05}:{number:02}").terminate()
        executed, commands = instructions(callgrind.dump([pid])[pid]), counts.since(before)["commands"]
        (limit,) = await mesh.limits.all()
    return {
        "waiting runs": limit.runs_waiting,
        "instructions per turn": executed / TURNS,
        "commands per turn": commands / TURNS,
        "idle commands per second": idle,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m ops.bench.counts.run_limits", description=__doc__)
    parser.add_argument("--server", metavar="PROGRAM", help="default: valkey-server or redis-server on the PATH")
    program, rows = parser.parse_args().server or find_server(), []
    for keys in (100, 10_000):
        with tempfile.TemporaryDirectory(prefix="streammesh-count-") as folder:
            callgrind = Callgrind(Path(folder))
            with Server([*callgrind.wrapper, program], patience=600.0) as server:
                rows.append(asyncio.run(measure(server, callgrind, keys)))
    short, long = rows
    for name in short:
        print(f"{name:<26}{short[name]:>12,.0f}{long[name]:>12,.0f}{long[name] / short[name]:>9.2f}x")


if __name__ == "__main__":
    main()
