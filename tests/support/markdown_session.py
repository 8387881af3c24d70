"""Executes a documentation page as a reader would: saves files, runs commands in one shell and compares output.

The language of a fenced block decides how it is used. A `python` block starts with `# name.py` and is saved under that
name. An `sh` block is run line by line. A `console` block shows the full output of its `$ ` lines, where `…` matches
anything. IDs, timestamps, durations, decimals, agent numbers and whitespace may differ.

A command must exit with 0, unless it ends with a comment such as `# exit 6`. A server command (`streammesh dev`,
`streammesh agent`, `uvicorn`, `gunicorn`) keeps running until the end of the page, and must then drain.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Protocol

from tests.support.eventually import eventually_sync

__all__ = ["Block", "Line", "Shell", "Terminal", "blocks", "looks_like", "spans"]

SERVES = re.compile(r"streammesh (dev|agent)\b(?!.*--burst)|(uvicorn|gunicorn) ")
DRAINED = 143


@dataclass(frozen=True)
class Line:
    """A command with its line number, expected output (None accepts anything) and expected exit code."""

    number: int
    command: str
    expected: str | None
    code: int

    @property
    def words(self) -> list[str]:
        return shlex.split(self.command, comments=True)

    @property
    def serves(self) -> bool:
        return bool(SERVES.match(self.command))


@dataclass(frozen=True)
class Block:
    """One fenced block; ``number`` is the line of its fence."""

    number: int
    kind: str
    text: str

    @property
    def name(self) -> str:
        """The file that a python block is saved as."""
        return self.text.partition("\n")[0].removeprefix("# ")

    def lines(self) -> Iterator[Line]:
        """The commands of an sh or console block."""
        rows = list(enumerate(self.text.splitlines(), self.number + 1))
        while rows:
            number, row = rows.pop(0)
            if self.kind == "sh":
                if row.strip() and not row.startswith("#"):
                    yield Line(number, row, None, _expected_exit_code(row))
                continue
            assert row.startswith("$ "), f"line {number}: a console block begins with a command, got {row!r}"
            printed = []
            while rows and not rows[0][1].startswith("$ "):
                printed.append(rows.pop(0)[1])
            yield Line(number, row[2:], "\n".join(printed), _expected_exit_code(row))


def _expected_exit_code(row: str) -> int:
    found = re.search(r"# exit (\d+)$", row)
    return int(found[1]) if found else 0


def blocks(markdown: str) -> list[Block]:
    """The fenced blocks of a text, in order."""
    found = []
    for match in re.finditer(r"^```(\w*)\n(.*?)^```$", markdown, re.MULTILINE | re.DOTALL):
        found.append(Block(markdown[: match.start()].count("\n") + 1, match[1], match[2]))
    return found


def spans(markdown: str) -> list[str]:
    """The inline code spans outside fenced blocks."""
    prose = re.sub(r"^```.*?^```$", "", markdown, flags=re.MULTILINE | re.DOTALL)
    return re.findall(r"`([^`\n]+)`", prose)


#: Patterns for output that varies between runs, with their placeholders. They are applied in order.
VARYING = (
    (r"\b[0-9a-f]{23}\b", "ID"),
    (r"\d{13}-\d+", "ENTRY"),
    (r"\b(\d+(\.\d+)?(ms|s|m|h|d))+\b", "SPAN"),
    (r"\b([a-z]+)\.\d+\b", r"\1.N"),
    (r"\d+(\.\d+)+", "DECIMAL"),
)


def _normalize(text: str) -> str:
    for pattern, word in VARYING:
        text = re.sub(pattern, word, text)
    return re.sub(r"\s+", "", text)


def looks_like(printed: str, expected: str) -> bool:
    """Whether the actual output matches the output that the page shows."""
    pattern = ".*".join(re.escape(part) for part in _normalize(expected).split("…"))
    return re.fullmatch(pattern, _normalize(printed), re.DOTALL) is not None


class Terminal(Protocol):
    """Runs the commands of a page."""

    def type(self, command: str) -> tuple[str, int]:
        """Run a command, and return its combined stdout and stderr and its exit code."""

    def serve(self, command: str) -> str:
        """Start a server command, and return its log when it is ready."""

    def close(self) -> dict[str, int]:
        """Stop the server commands, and return the exit code of each."""


class Shell:
    """One bash session in one directory. Server commands run in the background."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._folder = folder
        self._bash = subprocess.Popen(
            ["bash", "--noprofile", "--norc"],
            cwd=folder,
            env=dict(environment),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._serving: list[tuple[str, int, Path]] = []
        self._numbers = count()

    def type(self, command: str, timeout: float = 60.0) -> tuple[str, int]:
        """Run a command, and return its combined stdout and stderr and its exit code."""
        assert self._bash.stdin
        # Redirect stdin, so that a command cannot consume the commands that follow it.
        self._bash.stdin.write(f"{{ {command}\n}} </dev/null\nprintf '\\n\\a%s\\a\\n' $?\n".encode())
        self._bash.stdin.flush()
        output = self._read(time.monotonic() + timeout, command)
        text, _, code = output.removesuffix("\a\n").rpartition("\n\a")
        return text, int(code)

    def _read(self, end: float, command: str) -> str:
        assert self._bash.stdout
        output = b""
        while not re.search(rb"\n\x07\d+\x07\n\Z", output):
            ready, _, _ = select.select([self._bash.stdout], [], [], max(0.0, end - time.monotonic()))
            if not ready:
                raise TimeoutError(
                    f"{command!r} has not finished; so far it printed:\n{output.decode(errors='replace')}"
                )
            more = os.read(self._bash.stdout.fileno(), 65536)
            if not more:
                raise EOFError(f"the shell ended with {command!r}; it printed:\n{output.decode(errors='replace')}")
            output += more
        return output.decode(errors="replace")

    def serve(self, command: str, timeout: float = 120.0) -> str:
        """Start a server command, and return its log when its agents are ready."""
        # `dev` and its agent each import the application, and an LLM library takes many seconds on a busy machine.
        log = self._folder / f".serving-{next(self._numbers)}.log"
        log.touch()  # the shell may create the file too late for the first read
        # `exec` makes the reported PID that of the server itself, so that `close` can signal it.
        pid, _ = self.type(f"( exec {command.partition(' #')[0]} ) >{shlex.quote(str(log))} 2>&1 & echo $!")
        self._serving.append((command, int(pid), log))
        processes = re.search(r"--(?:processes|agents) (\d+)", command)
        wanted = int(processes[1]) if processes else 2 if " dev " in command else 1

        def ready() -> bool:
            phrase = "Uvicorn running" if command.startswith("uvicorn") else " ready "
            assert log.read_text().count(phrase) >= wanted, log.read_text()
            return True

        def ended() -> bool:
            return not _is_alive(int(pid))

        eventually_sync(lambda: ended() or ready(), timeout, f"{command!r} has {wanted} agents ready")
        assert not ended(), f"{command!r} ended at once; it printed:\n{log.read_text()}"
        return log.read_text()

    def stop(self, program: str) -> None:
        """Stop the server commands of one program, which must drain."""
        for server in [server for server in self._serving if server[0].split()[0] == program]:
            assert self._stop(*server[1:]) == DRAINED, server[2].read_text()
            self._serving.remove(server)

    def _stop(self, pid: int, log: Path) -> int:
        _, code = self.type(f"kill -TERM {pid}; wait {pid}")
        # Tracebacks of failed tasks are indented in the log, so only a crash matches here.
        return code if "\nTraceback" not in f"\n{log.read_text()}" else 1

    def close(self) -> dict[str, int]:
        """Stop the server commands in reverse order, then the shell. Return the exit code of each command."""
        codes = {}
        try:
            for command, pid, log in reversed(self._serving):
                codes[command] = self._stop(pid, log)
            self._bash.communicate(timeout=10)
        except (TimeoutError, EOFError, BrokenPipeError):
            # A hanging command blocks the shell. Signal the servers directly, so that they can still shut down cleanly
            # and stop their embedded Redis.
            for _, pid, _ in self._serving:
                if _is_alive(pid):
                    os.kill(pid, signal.SIGTERM)
            eventually_sync(lambda: not any(_is_alive(pid) for _, pid, _ in self._serving), timeout=30)
            os.killpg(self._bash.pid, signal.SIGKILL)
            self._bash.communicate(timeout=10)
            raise
        return codes


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    # Signal 0 also succeeds for a zombie.
    with open(f"/proc/{pid}/stat") if os.path.exists(f"/proc/{pid}/stat") else open(os.devnull) as stat:
        return ") Z " not in stat.read()
