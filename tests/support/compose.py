"""Finds Docker Compose, which needs no Docker engine to validate a file."""

from __future__ import annotations

import subprocess
from contextlib import suppress
from functools import cache

import pytest


def compose_program() -> list[str]:
    """The command that starts Compose 2 or newer. Skips the test if there is none."""
    return list(_find() or pytest.skip("needs Docker Compose 2 or newer (conda-forge: docker-compose)"))


@cache
def _find() -> tuple[str, ...] | None:
    for program in (("docker-compose",), ("docker", "compose")):
        with suppress(FileNotFoundError):
            done = subprocess.run([*program, "version", "--short"], capture_output=True, text=True, check=False)
            if done.returncode == 0 and not done.stdout.startswith("1."):
                return program
    return None
