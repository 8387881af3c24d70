"""The processes of a benchmark: one server and its child processes. Each is stopped here, by its process ID."""

from __future__ import annotations

import json
import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import redis

from streammesh.store.server_binary import find_server

__all__ = ["Child", "Server", "quiet", "until"]

ROOT = Path(__file__).resolve().parents[2]
_TICKS = os.sysconf("SC_CLK_TCK")


def until(condition: Callable[[], Any], timeout: float, what: str, pause: float = 0.02) -> Any:
    """Poll the condition and return its first true value. Raises TimeoutError, naming ``what``."""
    end = time.monotonic() + timeout
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > end:
            raise TimeoutError(f"not within {timeout:g} s: {what}")
        time.sleep(pause)


def quiet(patience: float) -> None:
    """Wait up to ``patience`` seconds for the machine to become idle, because other load distorts the figures."""

    def busy() -> int:
        user, nice, system = Path("/proc/stat").read_text().split(maxsplit=4)[1:4]
        return int(user) + int(nice) + int(system)

    end = time.monotonic() + patience
    while time.monotonic() < end:
        before, began = busy(), time.monotonic()
        time.sleep(0.4)
        if (busy() - before) / _TICKS < 0.2 * (time.monotonic() - began):
            return


class Server:
    """An empty server on a loopback port. Its append-only file is synced every second and never rewritten.

    ``command`` replaces the server program, and ``patience`` is how many seconds it may take to start or reply.
    """

    def __init__(self, command: Sequence[str] = (), patience: float = 20.0) -> None:
        self._patience = patience
        self.folder = tempfile.mkdtemp(prefix="streammesh-bench-")
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = int(probe.getsockname()[1])
        self.url = f"redis://127.0.0.1:{self.port}/0"
        self._children: list[Child] = []
        self.process = subprocess.Popen(
            [
                *(command or [find_server()]),
                "--port",
                str(self.port),
                "--bind",
                "127.0.0.1",
                "--dir",
                self.folder,
                "--save",
                "",
                "--appendonly",
                "yes",
                "--appendfsync",
                "everysec",
                "--auto-aof-rewrite-percentage",
                "0",
                "--maxmemory-policy",
                "noeviction",
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.client = redis.Redis(port=self.port, decode_responses=True, socket_timeout=patience)

    def __enter__(self) -> Self:
        try:
            until(self._answers, self._patience, "the server answers")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for child in self._children:
            child.kill()
        self.client.close()
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)

    def _answers(self) -> bool:
        try:
            return bool(self.client.ping())
        except redis.ConnectionError:
            if self.process.poll() is not None:
                raise RuntimeError(f"the server ended with code {self.process.returncode}") from None
            return False

    def child(self, role: str, **options: Any) -> Child:
        """Start a child process in a role. The child connects, then waits for `Child.go`."""
        child = Child(role, self.url, options)
        self._children.append(child)
        return child

    # -- server statistics

    @property
    def cpu(self) -> float:
        """The CPU seconds that all threads have used."""
        info: Any = self.client.info("cpu")
        return float(info["used_cpu_user"]) + float(info["used_cpu_sys"])

    @property
    def memory(self) -> int:
        """The allocated memory in bytes."""
        info: Any = self.client.info("memory")
        return int(info["used_memory"])

    @property
    def appended(self) -> int:
        """The size of the append-only file in bytes."""
        info: Any = self.client.info("persistence")
        return int(info["aof_current_size"])

    @property
    def scripts(self) -> int:
        """The number of script calls so far. Under load, this is the number of an agent's round trips."""
        info: Any = self.client.info("commandstats")
        return sum(int(info.get(f"cmdstat_{name}", {"calls": 0})["calls"]) for name in ("eval", "evalsha"))

    def overheard(self, seconds: float) -> list[str]:
        """Return the commands that MONITOR shows during the given time, except those that scripts call."""
        with socket.create_connection(("127.0.0.1", self.port)) as link:
            link.sendall(b"MONITOR\r\n")
            heard, end = b"", time.monotonic() + seconds
            while (left := end - time.monotonic()) > 0:
                if select.select([link], [], [], left)[0]:
                    heard += link.recv(65536)
        lines = heard.decode(errors="replace").splitlines()[1:]
        return [line for line in lines if " lua] " not in line]


class Child:
    """A child process. It prints JSON lines, starting with ``"ready"``, and reads one-word commands."""

    def __init__(
        self,
        role: str,
        url: str,
        options: dict[str, Any],
        *,
        command: Sequence[str] = (sys.executable, "-m", "ops.bench.child"),
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.process = subprocess.Popen(
            [*command, role, url, json.dumps(options)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            env=env,
            bufsize=0,
        )
        self.pid = self.process.pid
        self._rest = b""

    def ready(self) -> Self:
        """Wait until the child has connected."""
        report = self.hear(60.0)
        if report != "ready":
            raise RuntimeError(f"a child printed {report!r} before it was ready")
        return self

    def say(self, word: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(word.encode() + b"\n")

    def hear(self, timeout: float) -> Any:
        """Return the child's next JSON line. Raises TimeoutError, or RuntimeError if the child has exited."""
        assert self.process.stdout
        end = time.monotonic() + timeout
        while b"\n" not in self._rest:
            left = end - time.monotonic()
            if left <= 0 or not select.select([self.process.stdout], [], [], left)[0]:
                raise TimeoutError(f"child {self.pid} printed nothing within {timeout:g} s")
            more = os.read(self.process.stdout.fileno(), 65536)
            if not more:
                raise RuntimeError(f"child {self.pid} ended with code {self.process.wait()}")
            self._rest += more
        line, _, self._rest = self._rest.partition(b"\n")
        return json.loads(line)

    def kill(self) -> None:
        """Send SIGKILL, unless the child has already exited."""
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe:
                pipe.close()

    @property
    def cpu(self) -> float:
        """The CPU seconds that all threads have used."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / _TICKS
