"""--max-tasks and --max-memory replace agent and worker processes without losing a task."""

from __future__ import annotations

import signal
from collections import Counter
from pathlib import Path

import pytest

from streammesh.cli.param_types import SIZE
from streammesh.sync import Mesh
from tests.cli.conftest import Cli, Spawner

APP = """
import asyncio, os, pathlib, sys
from streammesh import Agent, Retry, TaskContext

agent = Agent("leaky", slots=1)
leaked = []

def leak(megabytes):
    leaked.append(b"x" * megabytes * 10**6)
    return os.getpid()

@agent.capability("in-agent")
def in_agent(megabytes: int = 0) -> int:
    return leak(megabytes)

@agent.capability("in-worker", isolation="process")
def in_worker(megabytes: int = 0) -> int:
    return leak(megabytes)

@agent.capability("long")
async def long(ctx: TaskContext) -> int:
    if ctx.attempt < 4:
        raise Retry(after=0)
    print("long task started", file=sys.stderr, flush=True)
    while not pathlib.Path("finish").exists():
        await asyncio.sleep(0.02)
    return ctx.attempt
"""


@pytest.fixture
def app(tmp_path: Path) -> Path:
    (tmp_path / "leaky.py").write_text(APP)
    return tmp_path


@pytest.mark.costly
@pytest.mark.full
def test_agent_process_is_replaced_each_time_it_reaches_max_tasks(cli: Cli, spawn: Spawner, app: Path) -> None:
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        tasks = [mesh.enqueue("in-agent") for _ in range(9)]
        agent = spawn("agent", "--app", "leaky", "--max-tasks", "3", "--burst", cwd=app)
        tasks_per_process = Counter(task.result(60) for task in tasks)
    assert agent.ends(60) == 0
    # A claim that is already in progress when the limit is reached may bring one more task.
    assert max(tasks_per_process.values()) in (3, 4)
    assert "recycling: it has run 3 tasks" in agent.err
    assert "WARNING" not in agent.err


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("capability", ["in-agent", "in-worker"])
def test_max_memory_replaces_the_process_that_leaked(cli: Cli, spawn: Spawner, app: Path, capability: str) -> None:
    agent = spawn("agent", "--app", "leaky", "--max-memory", "150MB", cwd=app)
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        first = mesh.call(capability, timeout=60)
        assert mesh.call(capability, megabytes=150, timeout=60) == first
        agent.says("(--max-memory)")
        assert mesh.call(capability, timeout=60) != first
    assert agent.err.count(" ready ") == (2 if capability == "in-agent" else 1)
    agent.send(signal.SIGTERM)
    assert agent.ends() == 143


@pytest.mark.costly
@pytest.mark.full
def test_tasks_in_worker_processes_do_not_count_toward_agent_recycling(cli: Cli, spawn: Spawner, app: Path) -> None:
    agent = spawn("agent", "--app", "leaky", "--max-tasks", "2", cwd=app)
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        pids = [mesh.call("in-worker", timeout=60) for _ in range(3)]
    assert pids[0] == pids[1] != pids[2]
    assert agent.err.count(" ready ") == 1


@pytest.mark.full
@pytest.mark.parametrize("terminated", [False, True])
def test_agent_recycling_waits_for_a_running_retry_attempt_unless_sigterm_arrives(
    cli: Cli, spawn: Spawner, app: Path, terminated: bool
) -> None:
    agent = spawn("agent", "--app", "leaky", "--max-tasks", "4", "--slots", "2", "--grace", "0s", cwd=app)
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        task = mesh.enqueue("long")
        agent.says("long task started")
        mesh.call("in-agent", timeout=60)
        agent.says("recycling: waiting up to 64 s")
        if terminated:
            agent.send(signal.SIGTERM)
            assert agent.ends(30) == 143
            assert "handed back" in agent.err
        else:
            (app / "finish").touch()
            assert task.result(60) == 4


def test_memory_sizes_are_parsed_and_validated(cli: Cli) -> None:
    sizes = [SIZE.convert(text, None, None) for text in ("500MB", "1.5 GiB", "512Mi", "200000000")]
    assert sizes == [500 * 10**6, 3 * 2**29, 2**29, 2 * 10**8]
    for mistake in ("512", "lots"):
        outcome = cli("agent", "--app", "leaky", "--max-memory", mistake)
        assert outcome.code == 2
        assert "MB" in outcome.err
