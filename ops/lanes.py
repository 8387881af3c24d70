"""Runs named groups of commands, called lanes, and prints each lane's result, time and test counts."""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parents[1]
#: Where .ci/install puts the programs from conda-forge.
TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "streammesh-ci"
PYTHON_3_11 = shutil.which("python3.11", path=TOOLS / "bin") or "python3.11"
PYTHON_3_14 = str(TOOLS / "bin" / "python3.14")
PINNED = "--constraint ops/constraints.txt"
_PYTEST_SUMMARY = re.compile(rb"^(?:=+ )?(\d+ \w+(?:, \d+ \w+)*) in [\d.]+s")


@dataclass(frozen=True)
class Lane:
    """A lane passes if all of its commands exit with 0. They run in order, in the root of the checkout."""

    name: str
    commands: Sequence[str]
    #: Whether a failure stops the lanes that follow.
    is_gate: bool = False
    #: The commands that install its environment. Lanes with an equal setup share it.
    setup: Sequence[str] = ()


def install_in(environment: str, python: str, options: str, extras: Sequence[str] = ("dev",)) -> list[str]:
    """Return the commands that install the checkout in a separate virtual environment."""
    venv, uv = f".environments/{environment}", shlex.quote(str(TOOLS / "bin" / "uv"))
    return [
        # Some tests run pip, which this command adds. uv takes a fraction of pip's time for the other packages.
        shlex.join([python, "-m", "venv", venv]),
        f"{uv} pip install --quiet --python {venv}/bin/python {options} -e '.[{','.join(extras)}]'",
    ]


def run_tests_in(environment: str, arguments: str = "") -> str:
    return f"env STREAMMESH_TEST_VENV=.environments/{environment} ./ops/test {arguments}".rstrip()


def _execute(command: str, counts: list[str]) -> bool:
    """Run a command and copy its output. The counts from pytest's last line are appended to ``counts``."""

    def copy(output: IO[bytes]) -> None:
        with output:
            for line in output:
                if found := _PYTEST_SUMMARY.match(line):
                    counts.append(found[1].decode())
                sys.stdout.buffer.write(line)
                sys.stdout.buffer.flush()

    print(f"$ {command}", flush=True)
    try:
        process = subprocess.Popen(
            shlex.split(command),
            cwd=ROOT,
            env={**os.environ, "CI": "true"},  # makes unexpected skips fail
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
    except OSError as error:
        print(error)
        return False
    copier = threading.Thread(target=copy, args=(process.stdout,), daemon=True)
    copier.start()
    process.wait()
    # A process that a test left behind can keep the pipe open forever.
    copier.join(10)
    return process.returncode == 0


def _run(lane: Lane, setups: dict[tuple[str, ...], bool]) -> tuple[bool, str]:
    print(f"\n--- {lane.name}")
    started, counts = time.monotonic(), list[str]()
    if (setup := tuple(lane.setup)) not in setups:
        setups[setup] = all(_execute(command, counts) for command in setup)
    passed = setups[setup] and all(_execute(command, counts) for command in lane.commands)
    result = f"{'passed' if passed else 'FAILED'} {time.monotonic() - started:6.0f} s  {'; '.join(counts)}".rstrip()
    print(f"--- {lane.name}: {result}")
    return passed, result


def main(lanes: Sequence[Lane], arguments: Sequence[str]) -> int:
    """Run the selected lanes, and return 1 if any failed."""
    parser = argparse.ArgumentParser(usage="[--list] [LANE ...]")
    parser.add_argument("names", nargs="*", metavar="LANE", help="run only these lanes")
    parser.add_argument("--list", action="store_true", help="print the lanes and their commands")
    options, known = parser.parse_args(arguments), [lane.name for lane in lanes]
    if unknown := [name for name in options.names if name not in known]:
        parser.error(f"unknown lane {unknown[0]!r}; choose from {', '.join(known)}")
    selected = [lane for lane in lanes if lane.name in (options.names or known)]
    if options.list:
        for lane in selected:
            print(lane.name, *lane.setup, *lane.commands, sep="\n    ")
        return 0

    started, failed, setups = time.monotonic(), [], dict[tuple[str, ...], bool]()
    results = {lane.name: "not run" for lane in selected}
    for lane in selected:
        passed, results[lane.name] = _run(lane, setups)
        if not passed:
            failed.append(lane.name)
            if lane.is_gate:
                break
    print("\n--- summary")
    for name, result in results.items():
        print(f"{name:12} {result}")
    verdict = f"FAILED: {', '.join(failed)}" if failed else "all selected lanes passed"
    print(f"{verdict} ({time.monotonic() - started:.0f} s)")
    return 1 if failed else 0
