"""Runs the code of a released commit, which comes from this clone's history."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from tests.support.programs import RELEASE_OPTIONS
from tests.support.skips import NO_HISTORY, NOT_APPLICABLE

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
#: Tests share one copy of each release, so that Python compiles it once.
RELEASES = ROOT / ".environments" / "releases"
#: The only release whose agents and clients can share a live mesh with the current code.
PREVIOUS_RELEASE, PREVIOUS_VERSION = "4cc59a7b", "0.8.0"


def git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)


def require_commit(commit: str) -> None:
    """Skip the test if the history is incomplete. A complete history must have the commit."""
    if git("cat-file", "-e", f"{commit}^{{commit}}").returncode:
        assert git("rev-parse", "--is-shallow-repository").stdout.strip() != b"false", f"unknown commit {commit}"
        pytest.skip(NO_HISTORY)


def unpack_release(commit: str, folder: Path) -> dict[str, str]:
    """Link ``folder`` to the files of a release, and return an environment that imports it. Do not edit the files."""
    require_commit(commit)
    shared = RELEASES / git("rev-parse", commit).stdout.decode().strip()
    shared.mkdir(parents=True, exist_ok=True)
    with (shared / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (shared / "complete").exists():
            archive = git("archive", commit, "streammesh", "pyproject.toml", "README.md", "LICENSE")
            archive.check_returncode()
            subprocess.run(["tar", "-x", "-C", str(shared)], input=archive.stdout, check=True)
            (shared / "complete").touch()
    folder.symlink_to(shared)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (folder, HERE, ROOT)))}


def release_python(*arguments: str) -> list[str]:
    """A command line that imports the package from its PYTHONPATH. Without the options, it would be a fork of main."""
    if redis.VERSION < (8,):
        pytest.skip(f"{NOT_APPLICABLE}the releases up to 0.4 need redis-py 8")
    return [sys.executable, *RELEASE_OPTIONS, *arguments]
