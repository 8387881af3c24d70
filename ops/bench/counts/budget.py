"""Checks the round trips and Redis commands of tasks and workflows against budget.json, or records a new budget.

The client and the agent share an event loop that takes turns with Redis, so the counts are the same on any machine.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import shutil
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ops.bench.counts.lockstep import LockstepLoop
from ops.bench.counts.server_counts import ServerCounts
from ops.bench.counts.workloads import WORKLOADS, Workload
from ops.bench.process import Server
from streammesh.store.server_binary import find_server

BUDGET = Path(__file__).with_name("budget.json")
LIMITED = ("trips", "commands")
#: The median of these rounds omits the first call of each script, and commands that run once a minute.
ROUNDS = 5

#: Smaller versions of the counted workloads, including the client's share. Threads and processes would not take turns.
CHECKED = {
    **{name: replace(WORKLOADS[name], count=4) for name in ("enqueue", "call", "result")},
    **{name: replace(WORKLOADS[name], count=64) for name in ("bulk", "async", "options", "headers")},
    "steps-async": replace(WORKLOADS["steps-async"], steps=10, together=5),
    "steps-alone": replace(WORKLOADS["steps-alone"], steps=10),
    "one-local": replace(WORKLOADS["one-local"], name="local_async", together=10),
    "one-remote": replace(WORKLOADS["one-remote"], together=10),
    "chain": replace(WORKLOADS["chain"], count=1),
    "fan-remote": replace(WORKLOADS["fan-remote"], steps=20),
    "wake-again": replace(WORKLOADS["wake-again"], count=1, steps=40),
}

#: Workload -> the name of a count -> its value for the whole workload.
Counts = Mapping[str, Mapping[str, int]]


async def _count(url: str, server: ServerCounts, loop: LockstepLoop) -> Counts:
    # Imported after the loop has replaced the packing of commands.
    from ops.bench.counts.app import Operations, new_agent
    from streammesh import Mesh

    async def once(workload: Workload) -> Counter[str]:
        before, pings = server.read(), loop.pings
        await getattr(operations, workload.operation)(workload.name, workload.count, workload.steps, workload.together)
        await loop.until_idle()
        counts = server.since(before)
        counts.subtract(dict.fromkeys(("PING", *LIMITED), loop.pings - pings))
        return counts

    agent, found = new_agent(slots=32), {}
    async with Mesh.connect(url) as mesh, Mesh.connect(url, patience=None) as agents_mesh:
        serving, operations = asyncio.create_task(agent.serve(agents_mesh)), Operations(mesh)
        await operations.call("noop", 1)
        await once(replace(CHECKED["wake-again"], operation="start_chat"))
        for name, workload in CHECKED.items():
            rounds = [await once(workload) for _ in range(ROUNDS)]
            medians = {key: statistics.median_low(each[key] for each in rounds) for key in sorted(set().union(*rounds))}
            found[name] = {key: value for key, value in medians.items() if value}
        agent.stop()
        await serving
    return found


def count(program: str) -> Counts:
    """Run the workloads on a new server. This changes the clock of the process, so call it only once."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Server([program, "--unixsocket", path := f"{folder}/socket"], patience=120) as server,
    ):
        loop = LockstepLoop(path)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(_count(f"unix://{path}", ServerCounts(server.client), loop))


def overruns(counts: Counts, budget: Counts) -> list[str]:
    """Describe each count that exceeds its budget, and name the commands that have become more frequent."""
    found = []
    for name, ours in counts.items():
        allowed, workload = budget.get(name, {}), CHECKED[name]
        more = [f"{key} +{n}" for key, n in (Counter(ours) - Counter(allowed)).items() if key.isupper()]
        found += [
            f"{name}: {ours[key]} {key} for {workload.units} x {workload.unit}, but the budget is {allowed.get(key, 0)}"
            + (f" ({', '.join(more)})" if more else "")
            for key in LIMITED
            if ours[key] > allowed.get(key, 0)
        ]
    return found


def main(argv: Sequence[str] | None = None) -> int:
    """Print the counts. Return 1 if one exceeds its budget."""
    parser = argparse.ArgumentParser(prog="python -m ops.bench.counts.budget", description=__doc__)
    parser.add_argument("--record", action="store_true", help=f"write the counts to {BUDGET.name}")
    parser.add_argument("--json", action="store_true", help="print the counts as JSON, with each Redis command")
    parser.add_argument("--server", metavar="PROGRAM", help="default: valkey-server or redis-server on the PATH")
    chosen = parser.parse_args(argv)
    if chosen.server and not shutil.which(chosen.server):
        parser.error(f"--server {chosen.server!r} is not a program; give the path of redis-server or valkey-server")
    logging.disable(logging.INFO)
    counts = count(chosen.server or find_server())
    if chosen.record:
        BUDGET.write_text(json.dumps(counts, indent=2) + "\n", encoding="utf-8")
    if chosen.json:
        print(json.dumps(counts, indent=2))
    for name, ours in () if chosen.json else counts.items():
        cells = "".join(f"{ours[key] / CHECKED[name].units:8.2f} {key}" for key in LIMITED)
        print(f"{name:12}{cells} per {CHECKED[name].unit}")
    if found := overruns(counts, json.loads(BUDGET.read_text(encoding="utf-8"))):
        print(*found, f"If the cost is intended, run `{parser.prog} --record`.", sep="\n", file=sys.stderr)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
