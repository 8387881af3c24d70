"""Provides the package of another commit, for comparisons."""

from __future__ import annotations

import subprocess
from pathlib import Path

from ops.bench.process import ROOT


def has_commit(commit: str) -> bool:
    """Return whether ``commit`` names a commit of this repository."""
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def unpack(commit: str, folder: str) -> Path:
    """Extract the package of ``commit`` into ``folder``, and return the directory to put on the import path."""
    archive = subprocess.check_output(["git", "archive", commit, "streammesh"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return Path(folder)
