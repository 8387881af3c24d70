"""Signals that come while a workflow computes or blocks."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from streammesh import sync
from tests.conftest import PATIENCE, ended
from tests.support.eventually import eventually_sync

COMPUTING = """
import signal, sys, threading, time
from streammesh import Agent, Run
agent = Agent("computing", grace=5)
def begin_a_thread(*_): threading.Thread(target=print, args=("reloaded",)).start()
@agent.workflow("compute")
async def compute(run: Run) -> str:
    print("computing", flush=True)
    end = time.perf_counter() + 0.8
    while time.perf_counter() < end: sum(range(100))
    return "done"
@agent.workflow("block")
async def block(run: Run) -> None:
    print("computing", flush=True)
    {blocks}
@agent.capability("take-over")
async def take_over() -> None: signal.signal(signal.SIGTERM, lambda *_: None)
@agent.capability("fine")
async def fine() -> int: return 1
signal.signal(signal.SIGHUP, begin_a_thread)
sys.exit(agent.run(URL, namespace=SPACE))
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_signal_during_workflow_code_does_not_fail_the_run(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, number: signal.Signals
) -> None:
    """Its handler starts a thread, which a workflow may not."""
    program = script(COMPUTING.format(blocks=""))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        run = mesh.start("compute")
        assert program.stdout is not None
        assert program.stdout.readline() == "computing\n"
        program.send_signal(number)
        if number == signal.SIGTERM:
            assert ended(program)[0] == 143
            script(COMPUTING.format(blocks=""))
        assert run.result(timeout=PATIENCE) == "done"


@pytest.mark.parametrize(
    "blocks", ["time.sleep(60)", "lock = threading.Lock(); lock.acquire(); lock.acquire()"], ids=["sleep", "lock"]
)
@pytest.mark.full
def test_workflow_blocked_in_c_code_is_interrupted_and_its_agent_keeps_serving(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str, blocks: str
) -> None:
    limit = "from streammesh.agent.liveness import heartbeat; heartbeat.MAX_WORKFLOW_BLOCK_S = 3"
    program = script(limit + COMPUTING.format(blocks=blocks))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        run = mesh.start("block")
        eventually_sync(lambda: run.head().state == "stuck", PATIENCE)
        assert "blocked the event loop for 3 s" in run.head().fields["error"]
        assert mesh.call("fine", timeout=PATIENCE) == 1
        program.terminate()
        assert ended(program)[0] == 143


def test_sigterm_drains_an_agent_whose_signal_handler_was_replaced(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    program = script(COMPUTING.format(blocks=""))
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        mesh.call("take-over", timeout=PATIENCE)
        program.terminate()
        assert ended(program)[0] == 143


def test_signal_handled_by_a_forked_child_does_not_reach_the_agent(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    """A fork shares the socket by which a signal wakes the agent's loop."""
    program = script(
        """
import os, signal, sys
from streammesh import Agent
agent = Agent("forking", grace=5)
@agent.capability("fork")
def fork() -> int:
    child = os.fork()
    if not child:
        signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
        os.kill(os.getpid(), signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
sys.exit(agent.run(URL, namespace=SPACE))
"""
    )
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        for _ in range(3):
            assert mesh.call("fork", timeout=PATIENCE) == 7
        assert program.poll() is None
        assert [one.state for one in mesh.agents()] == ["ready"]


def test_imports_register_no_garbage_collector_callback() -> None:
    """Python drops what a signal handler raises in such a callback: a script would lose its Ctrl-C."""
    program = "import gc, sys; from streammesh import *; sys.exit(len(gc.callbacks))"
    assert subprocess.run([sys.executable, "-I", "-c", program], timeout=60).returncode == 0
