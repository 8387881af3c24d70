"""The command: ``ops/bench/count [WORKLOAD…] [--against COMMIT] [--json FILE]``."""

from __future__ import annotations

import argparse
import json
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import ops.bench.counts as package
from ops.bench.commits import has_commit, unpack
from ops.bench.counts.meter import Row, measure
from ops.bench.counts.report import summary, table
from ops.bench.counts.workloads import GROUPS, WORKLOADS
from ops.bench.process import ROOT
from streammesh.store.server_binary import find_server


def parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse and check the arguments. Exits with code 2 if they are invalid."""
    parser = argparse.ArgumentParser(
        prog="ops/bench/count", description=package.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    known = ", ".join([*GROUPS, *WORKLOADS])
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=f"what to count: {known}")
    parser.add_argument("--against", default="", metavar="COMMIT", help="count this commit too, and show ratios")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the counts there as well")
    parser.add_argument("--commands", action="store_true", help="list the Redis commands of each workload")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="save the callgrind profiles of this tree there")
    parser.add_argument("--server", metavar="PROGRAM", help="default: valkey-server or redis-server on the PATH")
    chosen = parser.parse_intermixed_args(argv)
    if unknown := [name for name in chosen.workloads if name not in WORKLOADS and name not in GROUPS]:
        parser.error(f"there is no workload {unknown[0]!r}; there are: {known}")
    if chosen.against and not has_commit(chosen.against):
        parser.error(f"--against {chosen.against!r} is not a commit of this repository; see `git log`")
    if chosen.server and not shutil.which(chosen.server):
        parser.error(f"--server {chosen.server!r} is not a program; give the path of redis-server or valkey-server")
    if chosen.json and not chosen.json.parent.is_dir():
        parser.error(f"--json {str(chosen.json)!r} is in a directory that does not exist; create the directory first")
    if sys.platform != "linux" or not shutil.which("valgrind"):
        parser.error("counting instructions needs Linux and valgrind; install it with `apt-get install valgrind`")
    return chosen


def main(argv: Sequence[str] | None = None) -> int:
    """Count the chosen workloads and print the results."""
    chosen = parse(argv)
    names = {name for word in chosen.workloads or GROUPS for name in GROUPS.get(word, [word])}
    # The order of the table needs the fewest agents.
    workloads = {name: workload for name, workload in WORKLOADS.items() if name in names}
    server = chosen.server or find_server()

    def count(label: str, tree: Path, keep: Path | None) -> dict[str, Row]:
        rows: dict[str, Row] = {}
        print(f"{label}: starting under valgrind", file=sys.stderr, flush=True)
        for name, row in measure(tree, workloads, server, keep):
            rows[name] = row
            print(f"{label}: counted {name} ({len(rows)} of {len(workloads)})", file=sys.stderr, flush=True)
        return rows

    ours, theirs = count("this tree", ROOT, chosen.keep), {}
    if chosen.against:
        with tempfile.TemporaryDirectory(prefix="streammesh-count-") as folder:
            theirs = count(chosen.against, unpack(chosen.against, folder), None)
    results = {name: summary(name, row, theirs.get(name)) for name, row in ours.items()}
    version = subprocess.check_output([server, "--version"], text=True).partition(" sha=")[0].replace(" server v=", " ")
    print(f"Python {platform.python_version()}; {version}; instructions in thousands")
    print(table(results, chosen.against, commands=chosen.commands))
    if chosen.json:
        about = {"python": platform.python_version(), "server": version, "against": chosen.against or None}
        chosen.json.write_text(json.dumps(about | {"workloads": results}, indent=2) + "\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    # Stop the counted processes on SIGTERM too.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    sys.exit(main())
