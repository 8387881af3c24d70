"""Runs named groups of commands, called lanes, and prints each lane's result, time and test counts."""

from __future__ import annotations

import argparse
import hashlib
import io
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parents[1]
#: Where .ci/install puts the programs from conda-forge.
TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "streammesh-ci"
_PYTEST_SUMMARY = re.compile(rb"^(?:=+ )?(\d+ \w+(?:, \d+ \w+)*) in [\d.]+s")


@dataclass(frozen=True)
class Lane:
    """A lane passes if all of its commands exit with 0. They run in order, in the root of the checkout."""

    name: str
    commands: Sequence[str]
    #: Whether a failure stops the lanes that follow.
    is_gate: bool = False
    #: Commands that run in the background during the earlier lanes. Lanes with an equal setup share it.
    setup: Sequence[str] = ()
    #: The name of an earlier lane that leaves cores idle. This lane starts with that one, and prints its output later.
    alongside: str = ""
    #: Whether the result can depend on a file, given its path in the checkout.
    uses: Callable[[str], bool] = lambda path: True
    #: A command-line flag, such as ``--million``, without which the lane does not exist.
    flag: str = ""

    def is_selected_by(self, name: str) -> bool:
        return name in (self.name, self.name.partition("/")[0])


@dataclass(frozen=True)
class Progress:
    """The lanes that have passed in ``checkout``. Each has a record in ``folder``."""

    folder: Path
    checkout: Path = ROOT

    def record_of(self, lane: Lane) -> Path:
        """Return a path that depends on the lane's commands, and on the contents of the files that it uses."""
        digest = hashlib.sha256("\n".join(lane.commands).encode())
        for name in sorted(self._git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")):
            if (path := self.checkout / name).is_file() and lane.uses(name):
                digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
        return self.folder / f"{lane.name}.{digest.hexdigest()[:16]}.passed"

    def commit(self) -> str:
        return self._git("describe", "--always", "--dirty", "--abbrev=8", "--exclude=*").strip()

    def _git(self, *arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=self.checkout, text=True)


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


@contextmanager
def _in_background(commands: Sequence[str]) -> Iterator[Callable[[], bool]]:
    """Start the commands. The yielded function waits for them, and returns whether all of them passed."""
    script = ["sh", "-exc", "\n".join(commands)]
    with (
        tempfile.TemporaryFile("w+", errors="replace") as log,
        subprocess.Popen(
            script, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        ) as process,
    ):

        def wait() -> bool:
            if process.wait():
                log.seek(0)
                print(log.read(), flush=True)
            return process.returncode == 0

        try:
            yield wait
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)


def _say(line: str, log: IO[bytes]) -> None:
    log.write(f"{line}\n".encode())
    log.flush()


def _execute(command: str, counts: list[str], log: IO[bytes]) -> bool:
    """Run a command and copy its output. The counts from pytest's last line are appended to ``counts``."""

    def copy(output: IO[bytes]) -> None:
        with output:
            for line in output:
                if found := _PYTEST_SUMMARY.match(line):
                    counts.append(found[1].decode())
                log.write(line)
                log.flush()

    _say(f"$ {command}", log)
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
        _say(str(error), log)
        return False
    copier = threading.Thread(target=copy, args=(process.stdout,), daemon=True)
    copier.start()
    process.wait()
    # A process that a test left behind can keep the pipe open forever.
    copier.join(10)
    return process.returncode == 0


def _run(lane: Lane, wait_for_setup: Callable[[], bool], log: IO[bytes]) -> tuple[bool, str]:
    _say(f"\n--- {lane.name}", log)
    started, counts = time.monotonic(), list[str]()
    passed = wait_for_setup() and all(_execute(command, counts, log) for command in lane.commands)
    result = f"{'passed' if passed else 'FAILED'} {time.monotonic() - started:6.0f} s  {''.join(counts[-1:])}".rstrip()
    _say(f"--- {lane.name}: {result}", log)
    return passed, result


def _run_with(
    lane: Lane, setups: Mapping[str, Callable[[], bool]], others: Sequence[Lane]
) -> dict[str, tuple[bool, str]]:
    """Run a lane, and meanwhile the ``others`` in order. Return the results by name."""
    log = io.BytesIO()
    with ThreadPoolExecutor(1) as thread:
        started = {other.name: thread.submit(_run, other, setups[other.name], log) for other in others}
        try:
            results = {lane.name: _run(lane, setups[lane.name], sys.stdout.buffer)}
            return results | {name: future.result() for name, future in started.items()}
        finally:
            thread.shutdown(cancel_futures=True)
            sys.stdout.buffer.write(log.getvalue())


def main(
    lanes: Sequence[Lane],
    arguments: Sequence[str],
    progress: Progress | None = None,
) -> int:
    """Run all selected lanes, and return 1 if any failed. Lanes recorded as passed in ``progress`` do not run again.

    The run stops if a lane's files change while it runs.
    """
    parser = argparse.ArgumentParser(usage="[OPTION ...] [LANE ...]")
    parser.add_argument("names", nargs="*", metavar="LANE", help="run only these lanes")
    parser.add_argument("--list", action="store_true", help="print the lanes and their commands")
    for flag, count in Counter(lane.flag for lane in lanes if lane.flag).items():
        parser.add_argument(flag, action="append_const", const=flag, dest="flags", help=f"add {count} optional lanes")
    options = parser.parse_args(arguments, argparse.Namespace(flags=[""]))
    lanes = [lane for lane in lanes if lane.flag in options.flags]
    if unknown := [name for name in options.names if not any(lane.is_selected_by(name) for lane in lanes)]:
        parser.error(f"unknown lane {unknown[0]!r}; choose from {', '.join(lane.name for lane in lanes)}")
    selected = [lane for lane in lanes if not options.names or any(map(lane.is_selected_by, options.names))]
    if options.list:
        for lane in selected:
            print(lane.name, *lane.setup, *lane.commands, sep="\n    ")
        return 0
    with ExitStack() as stack:
        distinct = {tuple(lane.setup) for lane in selected}
        running = {setup: stack.enter_context(_in_background(setup)) for setup in distinct}
        setups = {lane.name: running[tuple(lane.setup)] for lane in selected}
        return _run_all(selected, setups, progress)


def _run_all(
    selected: Sequence[Lane],
    setups: Mapping[str, Callable[[], bool]],
    progress: Progress | None,
) -> int:
    started, results, failed = time.monotonic(), {}, []
    ended: dict[str, tuple[bool, str]] = {}
    for lane in selected:
        record = progress.record_of(lane) if progress else None
        if record and record.exists():
            results[lane.name] = f"{record.read_text()} (earlier run)"
            continue
        if lane.name not in ended:
            ended |= _run_with(lane, setups, [other for other in selected if other.alongside == lane.name])
        passed, results[lane.name] = ended[lane.name]
        if progress and progress.record_of(lane) != record:
            print(f"FAILED: the code changed while {lane.name} ran; start again, and edit in another checkout")
            return 1
        if not passed:
            failed.append(lane.name)
            if lane.is_gate:
                results |= {later.name: "not run" for later in selected if later.name not in results}
                break
        elif progress and record:
            results[lane.name] += f" on {progress.commit()}"
            record.parent.mkdir(parents=True, exist_ok=True)
            record.write_text(results[lane.name])

    print("\n--- summary")
    for name, result in results.items():
        print(f"{name:20} {result}")
    verdict = f"FAILED: {', '.join(failed)}" if failed else "all selected lanes passed"
    print(f"{verdict} ({time.monotonic() - started:.0f} s)")
    return 1 if failed else 0
