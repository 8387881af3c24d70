"""Measures the reads at both sizes, and formats the table."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

from ops.bench import machine
from ops.bench.figures import Figure
from ops.bench.process import Server
from ops.bench.read_costs.meter import Cost, Meter
from ops.bench.read_costs.stock import RARE, command_output, fill
from ops.bench.workload_size import FULL, Size

TABLE = Path(__file__).with_name("table.md")
#: A cost is marked if it grows more than this many times as fast as the answer.
TOLERANCE = 2
#: Smaller increases are not marked.
NOISE_COMMANDS, NOISE_BYTES = 20, 10_000
#: The cost of each read, or why it failed, by interface and name.
Costs = dict[tuple[str, str], Cost | str]

_INTRODUCTION = """\
# Redis cost of lists, searches and previews

`./ops/bench/run reads` writes this file. It ran on {server} with one shard.

Each cell has the value at {small:,} and at {large:,} records of each kind: succeeded tasks, queued tasks, dead letters,
failed runs, runs with a question, and gateway calls that wait for a limit. There are a tenth as many schedules, votes
and auctions, and one agent. A `rare` filter, `legal`, `report` and `KeyError` match {rare} records of a kind.

Each read uses a new client with empty caches, and no agent sends commands. Commands include those inside scripts, and
the CLI's include connecting. Bytes are those that Redis sent. Reads of the external storage are not counted. The answer
is the size in bytes of the `repr`, the output or the response body. `A > B` is the page behind a link of page A.
The console repeats the reads that its pages share while a slow page loads, so its counts vary between runs.

**Grows** marks a read whose commands or bytes grow more than {tolerance} times as fast as its answer, and by more than
{commands} commands or {bytes:,} bytes. A console page that *runs once* does not refresh itself.
"""


def costs_at(count: int, say: Callable[[str], None]) -> Costs:
    """Measure every read on a new server with ``count`` records of each kind."""
    costs: Costs = {}
    with Server() as server:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("STREAMMESH_")}
        (storage := Path(server.folder, "storage")).mkdir()
        environment |= {"STREAMMESH_REDIS_URL": server.url, "STREAMMESH_STORAGE_URL": storage.as_uri()}
        with patch.dict(os.environ, environment, clear=True):
            say(f"reads: storing {count:,} records of each kind")
            asyncio.run(fill(count))
            command_output("task cancel -c obsolete --yes")
            say("reads: counting")
            for interface, name, cost in Meter(server.client).rows():
                try:
                    costs[interface, name] = cost()
                except Exception as error:
                    costs[interface, name] = " ".join(f"{type(error).__name__}: {error}".split())[:200]
                    say(f"    {name} failed: {costs[interface, name]}")
    return costs


def grows(small: Cost, large: Cost) -> bool:
    """Return whether a read's cost grows faster than its answer."""
    allowed = TOLERANCE * max(1, large.answer / max(1, small.answer))
    pairs = ((small.commands, large.commands, NOISE_COMMANDS), (small.sent, large.sent, NOISE_BYTES))
    return any(after > max(allowed * before, before + noise) for before, after, noise in pairs)


def _cells(small: Cost | str, large: Cost | str) -> list[str]:
    if isinstance(small, str) or isinstance(large, str):
        return ["", "", "", f"**failed**: {small if isinstance(small, str) else large}"]
    notes = ["**grows**"] * grows(small, large) + ["runs once"] * large.final
    values = [f"{getattr(small, name):,} → {getattr(large, name):,}" for name in ("commands", "sent", "answer")]
    return [*values, ", ".join(notes)]


def table(small: Costs, large: Costs) -> str:
    """Format the rows as one Markdown table per interface."""
    lines = []
    for interface in dict.fromkeys(interface for interface, _ in small):
        lines += ["", f"## {interface}", "", "| Read | Commands | Bytes | Answer | Note |", "|---|---|---|---|---|"]
        lines += [
            f"| `{key[1]}` | {' | '.join(_cells(small[key], large[key]))} |" for key in small if key[0] == interface
        ]
    return "\n".join(lines) + "\n"


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Count every read. Only a run at the full size writes the table."""
    small, large = (costs_at(count, say) for count in size.listed)
    rows = table(small, large)
    if size.listed == FULL.listed:
        numbers = {"rare": RARE, "tolerance": TOLERANCE, "commands": NOISE_COMMANDS, "bytes": NOISE_BYTES}
        about = {"server": machine.describe()["server"], "small": size.listed[0], "large": size.listed[1]}
        TABLE.write_text(_INTRODUCTION.format(**numbers, **about) + rows, encoding="utf-8")
        say(f"reads: see {TABLE}")
    return [
        Figure.shown("lists, searches and previews", "reads", [len(small)]),
        Figure.shown("growing faster than their answer", "reads", [rows.count("**grows**")]),
        Figure.at_most("failed reads", "", [rows.count("**failed**")], 0),
    ]
