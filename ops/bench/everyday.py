"""Everyday workloads with default options, optionally alongside the same workloads on another commit."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ops.bench.commits import check_imported, environment_for, unpack
from ops.bench.figures import Figure
from ops.bench.process import ROOT, Server
from ops.bench.workload_size import Size


def measure(size: Size, say: Callable[[str], None], against: str = "") -> list[Figure]:
    """Measure this tree. With ``against``, each round measures that commit too, and the figures have ratios to it."""
    ours: dict[tuple[str, str], list[float]] = defaultdict(list)
    theirs: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="streammesh-bench-") as folder:
        trees = [("this tree", ROOT, ours)]
        if against:
            trees.append((against, unpack(against, folder), theirs))
        for turn in range(size.everyday_rounds):
            for label, tree, found in trees:
                say(f"everyday, round {turn + 1} of {size.everyday_rounds}: {label}")
                for name, unit, value in _round(tree, size):
                    found[name, unit].append(value)
            # Neither tree always goes first.
            trees.reverse()
    return [Figure(*key, tuple(values), against, tuple(theirs[key])) for key, values in ours.items()]


def _round(tree: Path, size: Size) -> list[tuple[str, str, float]]:
    """Run every workload once, with a new server and the package in ``tree``."""
    with Server() as server:
        script = shutil.copy(Path(__file__).with_name("everyday_app.py"), server.folder)
        env = environment_for(tree) | {"STREAMMESH_REDIS_URL": server.url}
        sizes = json.dumps({"tasks": size.everyday_tasks, "turns": size.chat_turns, "steps": size.recorded_steps})
        python = [sys.executable, "-P", script]
        agents = [
            subprocess.Popen([*python, role], env=env, cwd=server.folder, process_group=0)
            for role in ("agent", "isolated")
        ]
        try:
            client = [*python, "client", *(str(agent.pid) for agent in agents), sizes]
            report = json.loads(subprocess.check_output(client, env=env, cwd=server.folder))
        finally:
            for agent in agents:
                with suppress(ProcessLookupError):
                    os.killpg(agent.pid, signal.SIGKILL)
                agent.wait()
    check_imported(report["package"], tree)
    return list(report["figures"])
