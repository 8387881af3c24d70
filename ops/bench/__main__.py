"""The command: ``ops/bench/run [GROUP…] [--rounds N] [--against COMMIT] [--json FILE] [--slow]``."""

from __future__ import annotations

import argparse
import dataclasses
import json
import platform
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import ops.bench as package
from ops.bench import (
    auctions,
    call_latency,
    cluster,
    console,
    crash,
    dbos_comparison,
    drain,
    durability,
    everyday,
    fairness,
    fleet,
    gateway,
    graphs,
    history,
    idle_traffic,
    large_values,
    limits,
    llm_agents,
    machine,
    outbox,
    parked_runs,
    peers,
    read_costs,
    release,
    roles,
    room,
    runs,
    sizing,
    slow_maps,
    streams,
    task_types,
    values,
    votes,
)
from ops.bench.commits import has_commit
from ops.bench.figures import Figure, as_json, missed_targets, table
from ops.bench.workload_size import FULL, TINY

__all__ = ["GROUPS", "main"]

#: The benchmark groups, in the order in which they run.
GROUPS: dict[str, Callable[..., list[Figure]]] = {
    "throughput": drain.measure,
    "alone": drain.alone,
    "everyday": everyday.measure,
    "values": values.measure,
    "goals": partial(values.measure, rows=values.GOALS),
    "shapes": partial(values.measure, rows=values.OTHER_SHAPES),
    "release": release.measure,
    "enqueue": call_latency.enqueueing,
    "latency": call_latency.latency,
    "steady": call_latency.steady,
    "memory": room.memory,
    "sizing": sizing.measure,
    "idle": room.idle,
    "hosted": idle_traffic.measure,
    "types": task_types.measure,
    "fairness": fairness.measure,
    "crash": crash.measure,
    "durability": durability.measure,
    "runs": runs.measure,
    "parked": runs.parked,
    "timers": runs.timers,
    "takeover": runs.takeover,
    "slow-maps": slow_maps.measure,
    "peers": peers.measure,
    "calls": peers.calls,
    "dbos": dbos_comparison.measure,
    "history": history.rates,
    "archive-search": history.searches,
    "streams": streams.measure,
    "large-values": large_values.measure,
    "auctions": auctions.measure,
    "votes": votes.measure,
    "roles": roles.measure,
    "limits": limits.measure,
    "gateway": gateway.measure,
    "outbox": outbox.measure,
    "pydantic-ai": llm_agents.measure,
    "openai-agents": partial(llm_agents.measure, framework="openai-agents"),
    "langgraph": graphs.measure,
    "scale": cluster.measure,
    "many": parked_runs.measure,
    "fleet": fleet.measure,
    "flat": room.flat,
    "console": console.measure,
    "reads": read_costs.measure,
}
SLOW = frozenset(
    [
        "many",
        "fleet",
        "flat",
        "console",
        "reads",
        "sizing",
        "release",
        "hosted",
        "slow-maps",
        "values",
        "shapes",
        "archive-search",
    ]
)
#: The groups that can also measure another commit.
COMPARING = ("release", "everyday", "calls", "values", "goals", "shapes")


def spin() -> float:
    """Return the milliseconds that a fixed Python loop takes, to show how busy the machine is before a group."""
    began = time.perf_counter()
    sum(range(1_000_000))
    return (time.perf_counter() - began) * 1000


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmarks and print the results. Return 1 if a figure misses its target."""
    parser = argparse.ArgumentParser(
        prog="ops/bench/run", description=package.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=f"what to measure: {', '.join(GROUPS)}")
    parser.add_argument(
        "--rounds",
        type=int,
        metavar="N",
        help=f"interleaved rounds (default {FULL.rounds}; {FULL.everyday_rounds} for everyday; "
        f"{FULL.release_rounds} for release; {FULL.value_rounds} for values, goals and shapes)",
    )
    parser.add_argument(
        "--against",
        default="",
        metavar="COMMIT",
        help=f"also measure this commit, in the groups {', '.join(COMPARING)} (default release)",
    )
    parser.add_argument(
        "--install-peers", metavar="PYTHON", help="first install the peers group's task queues with this interpreter"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there as well")
    parser.add_argument("--slow", action="store_true", help=f"with the slow groups: {', '.join(sorted(SLOW))}")
    parser.add_argument(
        "--tiny", action="store_true", help="a few tasks of everything: shows that it runs, measures nothing"
    )
    chosen = parser.parse_args(argv)
    if unknown := [group for group in chosen.groups if group not in GROUPS]:
        parser.error(f"there is no group {unknown[0]!r}; there are: {', '.join(GROUPS)}")
    if chosen.rounds is not None and chosen.rounds < 1:
        parser.error(f"invalid --rounds {chosen.rounds}: expected 1 or more")
    size = TINY if chosen.tiny else FULL
    if chosen.rounds is not None:
        counts = ("rounds", "everyday_rounds", "release_rounds", "value_rounds")
        size = dataclasses.replace(size, **dict.fromkeys(counts, chosen.rounds))
    usual = [group for group in GROUPS if chosen.slow or group not in SLOW]
    names = chosen.groups or (["release"] if chosen.against else usual)
    if chosen.against and not set(COMPARING) & set(names):
        parser.error(f"--against applies only to the groups {', '.join(COMPARING)}; add one of them")
    if chosen.against and not has_commit(chosen.against):
        parser.error(f"--against {chosen.against!r} is not a commit of this repository; see `git log`")
    if chosen.install_peers and not shutil.which(chosen.install_peers):
        parser.error(f"--install-peers {chosen.install_peers!r} is not a program; give a Python interpreter")
    groups = GROUPS | {name: partial(GROUPS[name], against=chosen.against) for name in COMPARING}
    setup = machine.describe()
    began = time.monotonic()

    def say(line: str) -> None:
        print(f"{time.monotonic() - began:7.1f} s  {line}", file=sys.stderr, flush=True)

    if chosen.install_peers:
        peers.install(chosen.install_peers, say)
    figures, spins = {}, []
    for name in names:
        spins.append(spin())
        figures[name] = groups[name](size, say)
    print(f"CPU: {setup['cpu']}; Python {setup['python']}; {setup['server']}")
    if chosen.against and (compared := [name for name in names if name in ("release", "everyday")]):
        print(
            f"{', '.join(compared)}: each ratio is this tree divided by {chosen.against}, as the median over the rounds"
        )
    print(table(figures), missed_targets(figures), sep="\n\n")
    if chosen.json:
        about = {
            **setup,
            "machine": platform.machine(),
            "rounds": size.rounds,
            "spin_ms": spins,
        }
        chosen.json.write_text(json.dumps(about | {"figures": as_json(figures)}, indent=2) + "\n", encoding="utf-8")
    return int(any(figure.met is False for group in figures.values() for figure in group))


if __name__ == "__main__":
    sys.exit(main())
