"""The lanes of ops/release. Each lane that passes is recorded, so that an interrupted run resumes."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import subprocess
import sys
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path

from ops.ci import PINNED, PYTHON_3_11
from ops.lanes import ROOT, TOOLS, Lane, Progress, install_in, main, run_tests_in
from streammesh._version import VERSION

#: The tests in these folders measure time, so they run in one process.
TIMED = {"chaos", "scenarios", "store"}
#: The suites and the folders of slow tests that are split. Split any lane that takes over 40 minutes.
PARTS = {"newest": 3, "variants": 2, "chaos": 2, "panels": 2, "store": 3}
#: The files of slow tests that have separate lanes, by the name of the lane.
CHAOS = {name: f"tests/chaos/test_{name}.py" for name in ("sagas", "panels")}
#: The tests in these folders run or package other parts of the checkout.
RUN_OTHER_TESTS = {"docs", "ops", "releases", "support"}
SOAK_FILES = (
    "streammesh/",
    "tests/chaos/",
    "tests/support/",
    "tests/limits/",
    "pyproject.toml",
    "ops/constraints.txt",
    ".ci/install",
)
_SLOW = re.compile(r"mark\.slow|with_slow=")


@cache
def _sources(folder: str = "") -> str:
    return "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests" / folder).rglob("*.py"))


@cache
def _mentions(folder: str, pattern: str) -> bool:
    return bool(re.search(pattern, _sources(folder)))


@cache
def _imported_tests() -> frozenset[str]:
    return frozenset(re.findall(r"(?:\.|import )(test_\w+)", _sources()))


def is_used_by_tests(folder: str, path: str) -> bool:
    """Return whether the tests in a folder may use a file. If in doubt, they do."""
    if path.startswith(f"tests/{folder}/") or folder in RUN_OTHER_TESTS:
        return True
    if path.startswith("docs/") or path.endswith(".md"):
        return _mentions(folder, r"\.md\b|\bdocs\b")
    if path.startswith("ops/bench/"):
        return _mentions(folder, r"ops[./]bench")
    return not Path(path).match("test_*.py") or Path(path).stem in _imported_tests()


def is_used_by_soak(path: str) -> bool:
    return path.startswith(SOAK_FILES) and not (Path(path).match("test_*.py") or path.endswith(".md"))


def _parts(name: str) -> list[tuple[str, str]]:
    """Return the suffix of the name, and the option for pytest, of each part of a lane."""
    count = PARTS.get(name)
    return [(f"-{n}", f" --part {n}/{count}") for n in range(1, count + 1)] if count else [("", "")]


def slow_lanes() -> list[Lane]:
    """Return lanes for each folder with slow tests, so that an interruption or a repair loses little."""
    files = [path for path in ROOT.glob("tests/*/**/test_*.py") if _SLOW.search(path.read_text(encoding="utf-8"))]
    ignored = {"chaos": "".join(f" --ignore {path}" for path in CHAOS.values())}
    return [
        Lane(
            f"slow/{name}{suffix}",
            [f"ops/test -n {1 if name in TIMED else 2} -m slow tests/{name}{ignored.get(name, '')}{option}"],
            uses=partial(is_used_by_tests, name),
        )
        for name in sorted({path.relative_to(ROOT).parts[1] for path in files})
        for suffix, option in _parts(name)
    ]


def contract_lanes() -> list[Lane]:
    """Return lanes for every variant of each cell of the contract table. CI runs one variant of each."""
    options = {"server": "--parallel --slow", "cluster": "--parallel --cluster"}
    uses = partial(is_used_by_tests, "contract")
    return [
        Lane(f"contract/{name}", [f"ops/test {words} tests/contract"], uses=uses) for name, words in options.items()
    ]


def chaos_lanes() -> list[Lane]:
    """Return lanes for the full sizes of the saga and panel chaos. CI runs the small sizes."""
    uses = partial(is_used_by_tests, "chaos")
    return [
        Lane(f"chaos/{name}{suffix}", [f"ops/test -n 1 -m slow {path}{option}"], uses=uses)
        for name, path in CHAOS.items()
        for suffix, option in _parts(name)
    ]


def suite_lanes(name: str, test: str, install: Sequence[str] = ()) -> list[Lane]:
    """Return the lanes of a whole suite. ``test`` is its command, with {} for the first arguments."""
    arguments = {f"part{suffix}": f"--parallel --realtime omit{option}" for suffix, option in _parts(name)}
    arguments["realtime"] = "-n 2 --realtime only"
    return [Lane(f"{name}/{part}", [*install, test.format(words)]) for part, words in arguments.items()]


def soak_lanes() -> list[Lane]:
    """Return a lane for each round of the soak, with its own seed. There are four, or twenty with ``--million``."""
    programs = {"server": "tests.chaos --fsync always --slots 128 --window 200", "cluster": "tests.chaos.cluster"}
    python = f'PATH={shlex.quote(str(TOOLS / "bin"))}:"$PATH" exec .venv/bin/python'

    def lane(name: str, number: int) -> Lane:
        script = f"{python} -m {programs[name]} --tasks 50000 --faults 50 --seed ${{STREAMMESH_TEST_SEED}}{number}"
        flag = "--million" if number >= 2 else ""
        return Lane(f"soak/{name}-{number}", [shlex.join(["sh", "-c", script])], uses=is_used_by_soak, flag=flag)

    return [lane(name, number) for number in range(10) for name in programs]


LANES = [
    Lane("compose", ["ops/test -m docker tests/ops"]),
    Lane("core", [*install_in("core", PYTHON_3_11, PINNED, ["test"]), run_tests_in("core")]),
    Lane("cluster/scripts", ["ops/test -n 2 --cluster tests/lua"], uses=partial(is_used_by_tests, "lua")),
    Lane(
        "cluster/sharded",
        ["ops/test -n 2 --cluster -m 'sharded and not slow' --ignore tests/lua --ignore tests/contract"],
    ),
    *contract_lanes(),
    *chaos_lanes(),
    *suite_lanes("newest", run_tests_in("newest", "{}"), install_in("newest", sys.executable, "--upgrade")),
    *suite_lanes("variants", "ops/test {} --variants --ignore tests/contract"),
    *slow_lanes(),
    *soak_lanes(),
]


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
    progress = ROOT / ".venv" / "release" / VERSION
    print(f"Progress is kept in {progress.relative_to(ROOT)}. Delete that folder to start over.")
    seed = os.environ.setdefault("STREAMMESH_TEST_SEED", seed_for(progress))
    print(f"To repeat a failed test, set STREAMMESH_TEST_SEED={seed}.")
    sys.exit(main(LANES, sys.argv[1:], Progress(progress)))
