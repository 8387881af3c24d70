"""The wall time of the main workloads, alongside an earlier release. Instruction counts do not show waiting."""

from __future__ import annotations

import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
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
    types = [f"def-{number}" for number in range(5)]
    return {
        f"drain with {size.slots} slots": Case("drain", {"count": 2 * size.drain, "types": ["async"]}, size.slots),
        "drain of five def types at 1 ms": Case("drain", {"count": size.drain // 2, "types": types}, round_trip_ms=1),
        "lone tasks": Case("calls", {"count": 2 * size.calls}),
        "bulk enqueue": Case("bulk", {"count": 2 * size.bulk}),
        "one-step workflows": Case("runs", {"count": size.flows // 2, "workflow": "remote"}),
        "workflows of 20 local steps": Case("runs", {"count": size.flows // 5, "workflow": "local"}),
    }


def measure(size: Size, say: Callable[[str], None], against: str = "") -> list[Figure]:
    """Measure this tree. With ``against``, that commit runs each case directly before or after it."""
    ours: dict[str, list[float]] = defaultdict(list)
    theirs: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="streammesh-bench-") as folder:
        trees = [(ROOT, ours), *([(unpack(against, folder), theirs)] if against else [])]
        for turn in range(size.release_rounds):
            for name, case in _cases(size).items():
                say(f"release, round {turn + 1} of {size.release_rounds}: {name}")
                for tree, rates in reversed(trees) if turn % 2 else trees:
                    rates[name].append(_rate(tree, case))
    if not against:
        return [Figure.shown(name, "/s", ours[name]) for name in ours]
    return [Figure.against(name, "/s", ours[name], against, theirs[name], least=LEAST_RATIO) for name in ours]


def _rate(tree: Path, case: Case) -> float:
    """Run a case once, with a new server and the package in ``tree``."""
    with Server() as server, ExitStack() as children:

        def start(script: str, role: str, url: str, **options: Any) -> Child:
            command = [sys.executable, "-P", str(Path(__file__).with_name(script))]
            child = Child(role, url, options, command=command, env=environment_for(tree))
            children.callback(child.kill)
            return child

        url = server.url
        if case.round_trip_ms:
            url = start("latency_proxy.py", "proxy", url, round_trip_ms=case.round_trip_ms).hear(60)
        start("release_app.py", "agent", url, slots=case.slots)
        report = start("release_app.py", case.workload, server.url, **case.options).hear(300)
    check_imported(report["package"], tree)
    return float(report["rate"])
