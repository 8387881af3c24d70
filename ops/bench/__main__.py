"""The command: ``ops/bench/run [GROUP…] [--rounds N] [--against COMMIT] [--json FILE]``."""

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
    crash,
    dbos_comparison,
    drain,
    durability,
    everyday,
    fleet,
    gateway,
    graphs,
    history,
    idle_traffic,
    large_values,
    llm_agents,
    machine,
    outbox,
    peers,
    release,
    roles,
    runs,
    sizing,
    task_types,
    values,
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
    "release": release.measure,
    "sizing": sizing.measure,
    "hosted": idle_traffic.measure,
    "types": task_types.measure,
    "crash": crash.measure,
    "durability": durability.measure,
    "runs": runs.measure,
    "peers": peers.measure,
    "dbos": dbos_comparison.measure,
    "history": history.rates,
    "archive-search": history.searches,
    "large-values": large_values.measure,
    "roles": roles.measure,
    "gateway": gateway.measure,
    "outbox": outbox.measure,
    "pydantic-ai": llm_agents.measure,
    "openai-agents": partial(llm_agents.measure, framework="openai-agents"),
    "langgraph": graphs.measure,
    "fleet": fleet.measure,
}
#: The groups that can also measure another commit.
COMPARING = ("release", "everyday", "values")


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
        f"{FULL.release_rounds} for release; {FULL.value_rounds} for values)",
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
    names = chosen.groups or (["release"] if chosen.against else [group for group in GROUPS if group != "release"])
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
    figures, loops = {}, []
    for name in names:
        loops.append(machine.loop_ms())
        figures[name] = groups[name](size, say)
    print(f"CPU: {setup['cpu']}; Python {setup['python']}; {setup['server']}")
    print(f"A fixed loop took {min(loops):.1f} to {max(loops):.1f} ms before the groups: {machine.LOOP}")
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
            "loop_ms": loops,
        }
        chosen.json.write_text(json.dumps(about | {"figures": as_json(figures)}, indent=2) + "\n", encoding="utf-8")
    return int(any(figure.met is False for group in figures.values() for figure in group))


if __name__ == "__main__":
    sys.exit(main())
