"""Hides pytest and CI from streammesh, which exempts both from some of its startup checks."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def deployed() -> Iterator[None]:
    """Make this process look deployed and unconfigured. It is no fixture, as pytest sets a variable after those."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if re.match("PYTEST_|CI$|STREAMMESH_|REDIS_URL|DJANGO_", name)]:
            patch.delenv(name)
        yield


def python(folder: Path, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a deployed Python process in ``folder``."""
    with deployed():
        environment = os.environ | {"PYTHONPATH": str(ROOT)} | variables
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=folder, env=environment, input="", capture_output=True, text=True, timeout=60)
