"""The lanes of ops/release. Each lane that passes is recorded, so that an interrupted run resumes."""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import shlex
import subprocess
import sys
from pathlib import Path

from ops.ci import PINNED, PYTHON_3_11
from ops.lanes import ROOT, TOOLS, Lane, install_in, main, run_tests_in

#: The tests in these folders measure time, so they run in one process.
TIMED = {"chaos", "scenarios", "store"}
_SLOW = re.compile(r"mark\.slow|with_slow=")


def slow_lanes() -> list[Lane]:
    """Return one lane for each folder with slow tests, so that an interruption loses little."""
    files = [path for path in ROOT.glob("tests/*/**/test_*.py") if _SLOW.search(path.read_text(encoding="utf-8"))]
    folders = sorted({path.relative_to(ROOT).parts[1] for path in files})
    return [Lane(f"slow/{name}", [f"ops/test -n {1 if name in TIMED else 2} -m slow tests/{name}"]) for name in folders]


def soak_lanes() -> list[Lane]:
    """Return the soak, which has 1,000,000 tasks and 1,000 faults. Each round is a lane with its own seed."""
    programs = {"server": "tests.chaos --fsync always --slots 128 --window 200", "cluster": "tests.chaos.cluster"}
    python = f'PATH={shlex.quote(str(TOOLS / "bin"))}:"$PATH" exec .venv/bin/python'

    def lane(name: str, number: int) -> Lane:
        script = f"{python} -m {programs[name]} --tasks 50000 --faults 50 --seed ${{STREAMMESH_TEST_SEED}}{number}"
        return Lane(f"soak/{name}-{number}", [shlex.join(["sh", "-c", script])])

    return [lane(name, number) for number in range(10) for name in programs]


LANES = [
    Lane("compose", ["ops/test -m docker tests/ops"]),
    Lane("core", [*install_in("core", PYTHON_3_11, PINNED, ["test"]), run_tests_in("core")]),
    Lane("cluster/scripts", ["ops/test -n 2 --cluster tests/lua"]),
    Lane("cluster/sharded", ["ops/test -n 2 --cluster -m 'sharded and not slow' --ignore tests/lua"]),
    Lane(
        "newest",
        [
            *install_in("newest", sys.executable, "--upgrade"),
            run_tests_in("newest", "--parallel --realtime omit"),
            run_tests_in("newest", "-n 2 --realtime only"),
        ],
    ),
    Lane("variants", ["ops/test --parallel --variants --realtime omit", "ops/test -n 2 --variants --realtime only"]),
    *slow_lanes(),
    *soak_lanes(),
]


def progress_folder(checkout: Path) -> Path:
    """Return a folder that is specific to the commit and any uncommitted changes, so that changed code starts over."""

    def git(*arguments: str) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=checkout)

    untracked = git("ls-files", "-z", "--others", "--exclude-standard").decode().split("\0")[:-1]
    changes = git("diff", "--binary", "HEAD") + b"".join((checkout / name).read_bytes() for name in untracked)
    suffix = f"-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else ""
    return checkout / ".venv" / "release" / f"{git('rev-parse', 'HEAD').decode()[:8]}{suffix}"


def seed_for(progress: Path) -> str:
    """Return a new seed for the tests, or the seed with which the run in ``progress`` began."""
    path = progress / "seed"
    if not path.exists():
        progress.mkdir(parents=True, exist_ok=True)
        path.write_text(str(1 + secrets.randbelow(99_999)))
    return path.read_text()


if __name__ == "__main__":
    if subprocess.check_output(["git", "rev-parse", "--is-shallow-repository"], cwd=ROOT).strip() != b"false":
        sys.exit("The compatibility tests need the commits of earlier releases. Run `git fetch --unshallow` first.")
    progress = progress_folder(ROOT)
    print(f"Progress is kept in {progress.relative_to(ROOT)}. Delete that folder to start over.")
    seed = os.environ.setdefault("STREAMMESH_TEST_SEED", seed_for(progress))
    print(f"To repeat a failed test, set STREAMMESH_TEST_SEED={seed}.")
    sys.exit(main(LANES, sys.argv[1:], progress, lambda: progress_folder(ROOT) != progress))
