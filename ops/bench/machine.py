"""Describes the hardware and the versions that a benchmark runs on."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from pathlib import Path

from streammesh.store.server_binary import find_server


def describe() -> dict[str, str]:
    """Return the CPU model with its core count, the Python version and the server version."""
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    # For example, "Redis server v=7.0.15 sha=…".
    server = subprocess.check_output([find_server(), "--version"], text=True).partition(" sha=")[0]
    return {
        "cpu": f"{model[1] if model else platform.machine()}, {len(os.sched_getaffinity(0))} cores",
        "python": platform.python_version(),
        "server": server.strip().replace(" server v=", " "),
    }
