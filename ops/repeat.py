"""Repeats tests beside busy processes, and stops at the first failure."""

from __future__ import annotations

import argparse
import ast
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ops.lanes import ROOT

#: Exits with its parent, even if the parent is killed.
_BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"
_NO_TESTS_COLLECTED = 5


def _git(checkout: Path, *arguments: str) -> str:
    """Return git's output, which is empty if the command fails."""
    done = subprocess.run(["git", *arguments], cwd=checkout, capture_output=True, encoding="utf-8", check=False)
    return "" if done.returncode else done.stdout.strip()


def _code_by_test(source: str) -> dict[str, str]:
    """Return the code of each test function without its formatting. The key '' has all other code but the imports."""
    code = {"": ""}
    for node in ast.parse(source).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            code[node.name] = ast.dump(node)
        elif not isinstance(node, ast.Import | ast.ImportFrom):
            code[""] += ast.dump(node)
    return code


def changed_tests(checkout: Path, commit: str) -> list[str]:
    """Return the tests that differ from ``commit``. A change outside the test functions selects the whole file."""
    pattern = ":(glob)tests/**/test_*.py"
    files = _git(checkout, "diff", "--name-only", "--diff-filter=d", commit, "--", pattern).splitlines()
    files += _git(checkout, "ls-files", "--others", "--exclude-standard", "--", pattern).splitlines()
    tests = []
    for file in sorted(files):
        old = _code_by_test(_git(checkout, "show", f"{commit}:{file}"))
        new = _code_by_test((checkout / file).read_text(encoding="utf-8"))
        changed = [name for name in new if new[name] != old.get(name)]
        tests += [file] if "" in changed else [f"{file}::{name}" for name in changed]
    return tests


@contextmanager
def _busy_processes(count: int) -> Iterator[None]:
    with ExitStack() as stack:
        for _ in range(count):
            command = [sys.executable, "-I", "-c", _BUSY_LOOP, str(os.getpid())]
            stack.callback(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).kill)
        yield


def repeat(command: Sequence[str], times: int, load: int) -> int:
    """Run ``command`` until it fails or has passed ``times`` times, and return its last exit code."""
    with _busy_processes(load):
        for number in range(1, times + 1):
            print(f"--- round {number} of {times}, beside {load} busy processes", flush=True)
            if code := subprocess.call(command, cwd=ROOT):
                nothing = "no test was selected; add --slow to include the slow tests"
                print(nothing if code == _NO_TESTS_COLLECTED else f"FAILED in round {number} of {times}")
                return code
    print(f"passed {times} times in a row")
    return 0


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        "ops/repeat",
        usage="%(prog)s [--times N] [--load N] [--since COMMIT] [PYTEST_ARGUMENT ...]",
        description=__doc__,
        epilog="Other arguments go to pytest. Unless they name a path or a --set, the changed tests run.",
        allow_abbrev=False,
    )
    parser.add_argument("--times", type=int, default=20, metavar="N", help="how many rounds (default: 20)")
    parser.add_argument(
        "--load", type=int, default=2 * (os.cpu_count() or 1), metavar="N", help="busy processes (default: 2 per core)"
    )
    parser.add_argument(
        "--since", metavar="COMMIT", help="what to compare with (default: the upstream branch, or HEAD)"
    )
    options, words = parser.parse_known_args(arguments)
    if options.times < 1 or options.load < 0:
        parser.error("--times must be at least 1, and --load at least 0")
    if not any("tests" in Path(word).parts or word.partition("=")[0] == "--set" for word in words):
        since = options.since or _git(ROOT, "rev-parse", "--abbrev-ref", "@{upstream}") or "HEAD"
        if not (commit := _git(ROOT, "merge-base", "HEAD", since)):
            parser.error(f"unknown commit {since!r}; pass another with --since, or name the tests")
        if not (tests := changed_tests(ROOT, commit)):
            parser.error(f"no test has changed since {since}; pass an earlier commit with --since, or name the tests")
        print(f"changed since {since}:", *tests, sep="\n    ")
        words += tests
    return repeat(["ops/test", "-q", *words], options.times, options.load)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
