"""The wall time of the main workloads, alongside an earlier release. Instruction counts do not show waiting."""

from __future__ import annotations

import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import harmonic_mean
from typing import Any, NamedTuple

from ops.bench.commits import check_imported, environment_for, unpack
from ops.bench.figures import Figure
from ops.bench.process import ROOT, Child, Server
from ops.bench.workload_size import Size

#: A lower ratio is a regression.
LEAST_RATIO = 0.9


class Case(NamedTuple):
    """A workload of `release_app`, with its options and those of the agent."""

    workload: str
    options: dict[str, Any]
    slots: int = 32
    round_trip_ms: float = 0.0


def _cases(size: Size) -> dict[str, Case]:
    """Return the cases. Each count is that of one turn, which takes under a second."""
    types, flows = [f"def-{number}" for number in range(5)], max(1, size.flows // 60)
    return {
        f"drain with {size.slots} slots": Case("drain", {"each": size.drain // 5, "types": ["async"]}, size.slots),
        "drain of five def types at 1 ms": Case("drain", {"each": size.drain // 75, "types": types}, round_trip_ms=1),
        "lone tasks": Case("calls", {"count": max(1, size.calls // 10)}),
        "bulk enqueue": Case("bulk", {"count": size.bulk // 5}),
        "one-step workflows": Case("runs", {"count": 3 * flows, "workflow": "remote"}),
        "workflows of 20 local steps": Case("runs", {"count": flows, "workflow": "local"}),
    }


def measure(size: Size, say: Callable[[str], None], against: str = "") -> list[Figure]:
    """Measure this tree, and the commit ``against`` if one is given."""
    rounds: dict[str, list[dict[Path, float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="streammesh-bench-") as folder:
        trees = [ROOT, *([unpack(against, folder)] if against else [])]
        for number in range(size.release_rounds):
            for name, case in _cases(size).items():
                say(f"release, round {number + 1} of {size.release_rounds}: {name}")
                rounds[name].append(_round(trees, case, size.release_seconds))
    ours, theirs = ({name: [rates[tree] for rates in rounds[name]] for name in rounds} for tree in (ROOT, trees[-1]))
    if not against:
        return [Figure.shown(name, "/s", ours[name]) for name in ours]
    return [Figure.against(name, "/s", ours[name], against, theirs[name], least=LEAST_RATIO) for name in ours]


def _round(trees: list[Path], case: Case, seconds: float) -> dict[Path, float]:
    """Return each tree's rate. The trees take short turns, because a shared machine's speed changes within seconds."""
    rates: dict[Path, list[float]] = {tree: [] for tree in trees}
    with ExitStack() as stack:
        clients = {tree: _start(stack, tree, case) for tree in trees}
        for tree, client in clients.items():
            check_imported(client.hear(120), tree)
        end = time.monotonic() + seconds
        while not rates[ROOT] or time.monotonic() < end:
            for tree in (*trees, *reversed(trees)):
                clients[tree].say("go")
                rates[tree].append(clients[tree].hear(120))
    return {tree: harmonic_mean(rates[tree]) for tree in trees}


def _start(stack: ExitStack, tree: Path, case: Case) -> Child:
    """Start a server, an agent and a client with the package in ``tree``. Return the client."""

    def start(script: str, role: str, url: str, **options: Any) -> Child:
        command = [sys.executable, "-P", str(Path(__file__).with_name(script))]
        child = Child(role, url, options, command=command, env=environment_for(tree))
        stack.callback(child.kill)
        return child

    url = direct = stack.enter_context(Server()).url
    if case.round_trip_ms:
        url = start("latency_proxy.py", "proxy", url, round_trip_ms=case.round_trip_ms).hear(60)
    start("release_app.py", "agent", url, slots=case.slots)
    return start("release_app.py", case.workload, direct, **case.options)
