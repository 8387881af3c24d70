"""Describes the hardware and the versions that a benchmark runs on."""

from __future__ import annotations

import os
import platform
import re
import subprocess
import timeit
from pathlib import Path
from statistics import median

from streammesh.store.server_binary import find_server

#: Its time compares machines, and shows how busy one is.
LOOP = "sum(range(1_000_000))"


def loop_ms() -> float:
    """Return the median of five timings of `LOOP`."""
    return 1000 * median(timeit.repeat(LOOP, number=1, repeat=5))


def describe() -> dict[str, str]:
    """Return the CPU's model, family and core count, the Python version and the server version."""
    cpu = dict(re.findall(r"^(model name|cpu family)\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE))
    model, family = cpu.get("model name", platform.machine()), cpu.get("cpu family", "unknown")
    # For example, "Redis server v=7.0.15 sha=…".
    server = subprocess.check_output([find_server(), "--version"], text=True).partition(" sha=")[0]
    return {
        "cpu": f"{model}, family {family}, {len(os.sched_getaffinity(0))} cores",
        "python": platform.python_version(),
        "server": server.strip().replace(" server v=", " "),
    }
