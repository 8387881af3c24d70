"""Runs the code of a released commit, which comes from this clone's history."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from tests.support.skips import NO_HISTORY, NOT_APPLICABLE

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
#: The only release whose agents and clients can share a live mesh with the current code.
PREVIOUS_RELEASE = "2e11b89d"


def git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)


def require_commit(commit: str) -> None:
    """Skip the test if the history is incomplete. A complete history must have the commit."""
    if git("cat-file", "-e", f"{commit}^{{commit}}").returncode:
        assert git("rev-parse", "--is-shallow-repository").stdout.strip() != b"false", f"unknown commit {commit}"
        pytest.skip(NO_HISTORY)


def unpack_release(commit: str, folder: Path) -> dict[str, str]:
    """Extract the package of a release, and return an environment that imports it."""
    require_commit(commit)
    archive = git("archive", commit, "streammesh", "pyproject.toml", "README.md", "LICENSE")
    archive.check_returncode()
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (folder, HERE, ROOT)))}


def release_python(*arguments: str) -> list[str]:
    """A command line for a fresh interpreter. With an option, the tests do not fork one that has imported main."""
    if redis.VERSION < (8,):
        pytest.skip(f"{NOT_APPLICABLE}the releases up to 0.4 need redis-py 8")
    return [sys.executable, "-P", *arguments]
