"""Provides the package of another commit, for comparisons."""

from __future__ import annotations

import os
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


def environment_for(tree: Path) -> dict[str, str]:
    """Return the variables with which `python -P` imports the package in ``tree``. All trees share the libraries."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("STREAMMESH_")}
    return inherited | {"PYTHONPATH": str(tree)}


def check_imported(package: str, tree: Path) -> None:
    """Raise RuntimeError unless the file ``package`` belongs to ``tree``."""
    if Path(package).resolve().parents[1] != tree.resolve():
        raise RuntimeError(f"the workloads imported {package} instead of the package in {tree}")
