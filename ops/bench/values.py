"""The CPU time of tasks with everyday values, beside ChasquiMQ and another commit.

A figure is the CPU time of the client, the agent and Redis together, per task.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from ops.bench import machine, peers
from ops.bench.commits import check_imported, environment_for, unpack
from ops.bench.figures import Figure
from ops.bench.process import ROOT, Child, Server
from ops.bench.value_turns import Work
from ops.bench.workload_size import Size

OURS, PEER, OTHER_COMMIT = "this tree", "ChasquiMQ", "the other commit"
LABELS = {"dict": "plain dict", "order": "order with 20 lines", "models": "1,000 models"}
#: A higher ratio to the other commit is a regression.
MOST_RATIO = 1.15


class Row(NamedTuple):
    """The cost of ``work``, as a ratio to that of ``floor_work`` on ``floor_system``. ``most`` is the target."""

    work: Work
    floor: str
    floor_work: Work
    floor_system: str
    most: float


ROWS = (
    *(Row(Work(shape), PEER, Work(shape), PEER, most) for shape, most in (("dict", 1), ("order", 1), ("models", 2))),
    Row(Work("dict", headers=True), "no headers", Work("dict"), OURS, 1.25),
)


class System:
    """A server with an agent and a client."""

    def __init__(self, stack: ExitStack, python: Path, module: str, tree: Path) -> None:
        self._stack = stack
        self._server = stack.enter_context(Server())
        self._command = [str(python), "-P", "-m", f"ops.bench.{module}"]
        self._env = environment_for(tree) | {"PYTHONPATH": f"{tree}{os.pathsep}{ROOT}"}
        self._children: list[Child] = []

    def start(self, role: str) -> Child:
        """Start a process. The client must be the last one."""
        child = Child(role, self._server.url, {}, command=self._command, env=self._env)
        self._stack.callback(child.kill)
        self._children.append(child)
        return child

    def cost(self, work: Work, seconds: float) -> float:
        """Return the µs of CPU time per task. With 0 seconds, do one batch."""
        client, before = self._children[-1], self._cpu()
        client.say(json.dumps([work, seconds]))
        count: int = client.hear(peers.TIMEOUT)
        return (self._cpu() - before) / count * 1e6

    def _cpu(self) -> float:
        pids = [self._server.process.pid, *(child.pid for child in self._children)]
        # This is the ID of a process's CPU clock on Linux. /proc counts in steps of 10 ms, which is too coarse.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def _streammesh(stack: ExitStack, tree: Path) -> System:
    system = System(stack, Path(sys.executable), "values_app", tree)
    system.start("agent")
    check_imported(system.start("client").hear(120), tree)
    return system


def _peer(stack: ExitStack, say: Callable[[str], None]) -> System | None:
    python = next(peer.python for peer in peers.PEERS if peer.name == "chasquimq")
    product, _, version = machine.describe()["server"].partition(" ")
    if not python.exists() or subprocess.run([python, "-c", "import pydantic"], check=False).returncode:
        say(f"values: {PEER} with Pydantic is not installed; add `--install-peers {sys.executable}`")
    elif product != "Redis" or [*map(int, version.split(".")[:2])] < [8, 6]:
        say(f"values: {PEER} cannot use {product} {version}; put Redis 8.6 or newer on a PATH without valkey-server")
    else:
        say(f"values: {PEER} runs on {subprocess.check_output([python, '--version'], text=True).strip()}")
        system = System(stack, python, "values_peer", ROOT)
        system.start("agent")
        system.start("client")
        return system
    return None


def measure(size: Size, say: Callable[[str], None], against: str = "") -> list[Figure]:
    """Measure the rows and their floors in short turns, because a shared machine's speed changes within seconds."""
    costs: dict[tuple[str, Work], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        systems = {OURS: _streammesh(stack, ROOT)}
        if against:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="streammesh-bench-"))
            systems[OTHER_COMMIT] = _streammesh(stack, unpack(against, folder))
        if peer := _peer(stack, say):
            systems[PEER] = peer
        wanted = (((row.floor_system, row.floor_work), (OURS, row.work), (OTHER_COMMIT, row.work)) for row in ROWS)
        turns = list(dict.fromkeys(turn for group in wanted for turn in group if turn[0] in systems))
        for system, work in turns:
            systems[system].cost(work, 0)
        for number in range(size.value_rounds):
            say(f"values, round {number + 1} of {size.value_rounds}")
            for system, work in turns:
                costs[system, work].append(systems[system].cost(work, size.value_seconds))
            turns.reverse()
    return [figure for row in ROWS for figure in _figures(row, costs, against)]


def _figures(row: Row, costs: dict[tuple[str, Work], list[float]], against: str) -> Iterator[Figure]:
    work = row.work
    name = f"{LABELS[work.shape]} as argument{', three headers' * work.headers}"
    ours, floors = costs[OURS, work], costs[row.floor_system, row.floor_work]
    if floors:
        yield Figure.against(name, "µs", ours, row.floor, floors, most=row.most)
    else:
        yield Figure.shown(name, "µs", ours, floor=row.floor, floors=floors)
    if against:
        yield Figure.against(name, "µs", ours, against, costs[OTHER_COMMIT, work], most=MOST_RATIO)
