"""Fixtures that run an agent in a subprocess and expose its log."""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from streammesh.sync import Mesh
from tests.support.eventually import eventually_sync
from tests.support.servers import Server

ROOT = Path(__file__).resolve().parents[2]


class AtWork:
    """An agent process in a session of its own, and a client of its mesh."""

    def __init__(self, mesh: Mesh, process: subprocess.Popen[bytes], log: Path) -> None:
        self.mesh = mesh
        self.process = process
        self.path = log

    @property
    def log(self) -> str:
        return self.path.read_text(errors="replace")

    def says(self, words: str) -> None:
        eventually_sync(lambda: words in self.log, what=f"the log says {words!r}")


StartAgent = Callable[..., Any]


@contextmanager
def at_work(url: str, folder: Path, *command: str) -> Iterator[AtWork]:
    """Run a Python program that serves an agent, until it is ready; kill it at the end."""
    namespace = f"t-{secrets.token_hex(5)}"
    log = folder / "agent.log"
    with log.open("ab") as out:
        process = subprocess.Popen(
            [sys.executable, *command],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            env={**os.environ, "PYTHONPATH": str(ROOT), "STREAMMESH_REDIS_URL": url, "STREAMMESH_NAMESPACE": namespace},
            start_new_session=True,
        )
    try:
        with Mesh.connect(url, namespace=namespace) as mesh:

            def ready() -> bool:
                assert process.poll() is None, log.read_text()
                return any(one.state == "ready" for one in mesh.agents())

            eventually_sync(ready, timeout=40)
            yield AtWork(mesh, process, log)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(scope="module")
def deeds(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[AtWork]:
    """The agent from `handler_cases`. It must survive every case of a module. It uses CPU time even when idle."""
    folder = tmp_path_factory.mktemp("deeds")
    with at_work(
        server.url, folder, "-m", "streammesh", "agent", "--app", "tests.isolation.handler_cases:agent"
    ) as agent:
        yield agent
