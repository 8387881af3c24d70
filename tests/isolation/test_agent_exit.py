"""Worker processes notice when their agent exits, and do not report it as a subprocess failure."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.isolation.conftest import AtWork, at_work
from tests.support.eventually import eventually_sync

SCRIPT = """
import atexit, os, pathlib, subprocess, time
from streammesh import Agent
agent = Agent("script")

@agent.capability("warm", isolation="process")
def warm(): atexit.register(pathlib.Path("ended").touch)

def checks():
    pathlib.Path("pid").write_text(str(os.getpid()))
    while True:
        if subprocess.run(["sleep", "600"]).returncode: pathlib.Path("broken").touch()

for how in ("process", "rq"): agent.capability(f"checks-{how}", isolation=how)(checks)

@agent.capability("forks")
def forks():
    if not (child := os.fork()): time.sleep(600)
    return child

if __name__ == "__main__":
    agent.run()
"""

POLL_OF_MACOS = """
import pathlib, select

class Poll:
    def __init__(self, real=select.poll): self.real = real()
    def __getattr__(self, name): return getattr(self.real, name)
    def register(self, file, mask): self.real.register(file, mask) if mask else pathlib.Path("ignored").touch()

select.poll = Poll
"""

#: Its workers import `sitecustomize` from the working directory, and no orphan killer ends them.
AGENT_ON_MACOS = """
import os
from streammesh.isolation import orphan_killer
orphan_killer._SHELL = "exit"
os.environ["PYTHONPATH"] += os.pathsep + os.getcwd()
"""


def has_ended(pid: str) -> bool:
    with suppress(OSError):
        return not Path(f"/proc/{pid}/cmdline").read_bytes()
    return True


@pytest.fixture
def agent(url: str, tmp_path: Path) -> Iterator[AtWork]:
    (tmp_path / "app.py").write_text(SCRIPT)
    with at_work(url, tmp_path, "app.py") as agent:
        yield agent
        # Its fork is in its group.
        with suppress(ProcessLookupError):
            os.killpg(agent.process.pid, signal.SIGKILL)


def test_worker_exits_with_its_agent_even_if_the_agent_has_forked(agent: AtWork, tmp_path: Path) -> None:
    agent.mesh.call("warm", timeout=30)
    agent.mesh.call("forks", timeout=30)
    agent.process.terminate()
    eventually_sync((tmp_path / "ended").exists)


@pytest.mark.parametrize("forks", [False, True])
@pytest.mark.parametrize("isolation", ["process", "rq"])
def test_killing_an_agent_does_not_make_an_isolated_handler_report_a_subprocess_failure(
    agent: AtWork, tmp_path: Path, isolation: str, forks: bool
) -> None:
    agent.mesh.enqueue(f"checks-{isolation}")
    pid = eventually_sync(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text(), timeout=30)
    if forks:
        agent.mesh.call("forks", timeout=30)
    agent.process.kill()
    eventually_sync(lambda: has_ended(pid))
    assert not (tmp_path / "broken").exists()


def test_a_busy_worker_notices_a_killed_agent_if_poll_ignores_an_empty_mask(url: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(POLL_OF_MACOS)
    (tmp_path / "app.py").write_text(AGENT_ON_MACOS + SCRIPT)
    with at_work(url, tmp_path, "app.py") as agent:
        agent.mesh.enqueue("checks-process")
        pid = eventually_sync(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        try:
            eventually_sync((tmp_path / "ignored").exists)
            agent.process.kill()
            eventually_sync(lambda: has_ended(pid))
        finally:
            if not has_ended(pid):
                os.killpg(int(pid), signal.SIGKILL)
    assert not (tmp_path / "broken").exists()
