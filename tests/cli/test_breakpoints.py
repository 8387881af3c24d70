"""An agent waits at a breakpoint, and its prompt takes input under a supervisor."""

from __future__ import annotations

import io
import os
import pdb
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from streammesh.runtime.debugger import in_debugger
from tests.cli.conftest import Cli, Spawner
from tests.support.eventually import eventually_sync

APP = """
import sys, threading
from streammesh import Agent, Run
from streammesh.agent.liveness import heartbeat

agent = Agent("shop", lease=3)

def wait_under_short_limits():
    runtime, beats = agent.serving, threading.Semaphore(0)
    limits = heartbeat.MAX_WORKFLOW_BLOCK_S, heartbeat.MAX_STALLED_LEASES
    heartbeat.MAX_WORKFLOW_BLOCK_S = heartbeat.MAX_STALLED_LEASES = 0.1
    runtime.parts.heartbeat._deliver = lambda *_: beats.release()
    beating = all(beats.acquire(timeout=20) for _ in range(3))
    heartbeat.MAX_WORKFLOW_BLOCK_S, heartbeat.MAX_STALLED_LEASES = limits
    return beating and all(beats.acquire(timeout=20) for _ in range(2))

@agent.workflow("total")
async def total(run: Run) -> int:
    cents = 41
    breakpoint()
    return cents + 1

@agent.capability("add", retries=0)
def add() -> int:
    breakpoint()
    return 1
"""
SUPERVISED = ("agent", "--app", "shop", "--max-tasks", "100")


@pytest.mark.full
def test_a_workflow_waits_at_a_breakpoint_that_reads_the_supervisors_terminal(
    cli: Cli, spawn: Spawner, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(APP)
    keyboard, terminal = os.openpty()
    with (log := tmp_path / "log").open("w") as output:
        command = [sys.executable, "-m", "streammesh", *SUPERVISED]
        supervisor = subprocess.Popen(
            command, stdin=terminal, stdout=output, stderr=output, env=spawn.environment, cwd=tmp_path
        )
    try:
        cli.ok("run", "start", "total", "--id", "r")
        os.write(keyboard, b"p (cents, wait_under_short_limits(), sys.stdin.isatty())\ncontinue\n")
        eventually_sync(lambda: cli.redis("HGET", f"{{{cli.namespace}}}:run:r", "state") == "succeeded", timeout=60)
        assert "(41, True, False)" in log.read_text()
    finally:
        supervisor.terminate()
        os.close(keyboard)
        os.close(terminal)
        supervisor.wait(60)


JOB = """
import fcntl, os, sys, termios
from streammesh.cli.supervisor import stdin_for_prompts

fcntl.ioctl(0, termios.TIOCSCTTY, 0)
print(os.isatty(stdin_for_prompts()), flush=True)
if os.fork() == 0:
    os.setpgid(0, 0)
    print(os.isatty(stdin_for_prompts()))
else:
    os.wait()
"""


def test_only_a_supervisor_in_the_foreground_shares_its_terminal() -> None:
    keyboard, terminal = os.openpty()
    try:
        said = subprocess.check_output([sys.executable, "-c", JOB], stdin=terminal, start_new_session=True, text=True)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert said.split() == ["True", "False"]


@pytest.mark.full
def test_a_forgotten_breakpoint_does_not_hang_a_supervised_agent(cli: Cli, spawn: Spawner, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    cli.ok("enqueue", "add", "--id", "t")
    assert spawn(*SUPERVISED, "--burst", cwd=tmp_path).ends(60) == 0
    assert cli.state("t") == "dead"


READS_STDIN = """
import os, subprocess
from streammesh import Agent

def read_input():
    return subprocess.check_output(["cat"], text=True)

agent = Agent("shop")
agent.capability("read")(read_input)
if "STREAMMESH_TEST_IMPORTED" in os.environ:
    print("the subprocess read", repr(read_input()))
    breakpoint()
os.environ["STREAMMESH_TEST_IMPORTED"] = "by the supervisor"
"""


def test_a_supervised_agent_gives_input_to_breakpoints_and_none_to_subprocesses(
    cli: Cli, spawn: Spawner, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(READS_STDIN)
    cli.ok("enqueue", "read", "--id", "t")
    command = [sys.executable, "-m", "streammesh", *SUPERVISED, "--burst"]
    said = subprocess.check_output(
        command, input="p 6 * 7\ncontinue\n", text=True, env=spawn.environment, cwd=tmp_path, timeout=60
    )
    assert "the subprocess read ''" in said
    assert "(Pdb) 42" in said
    assert cli.ok("task", "show", "t", "--json").json["result"] == ""


@pytest.mark.full
def test_a_blocked_loop_ends_the_process_only_after_the_prompt() -> None:
    program = (
        "import asyncio, time\nfrom streammesh.runtime.forced_exit import watch_loop\nbreakpoint()\ntime.sleep(60)"
    )
    typed = "p watch_loop(asyncio.new_event_loop(), 0.1, 0.02) and time.sleep(0.5) or 6 * 7\ncontinue\n"
    done = subprocess.run([sys.executable, "-c", program], input=typed, capture_output=True, text=True, check=False)
    assert (done.returncode, "(Pdb) 42" in done.stdout) == (70, True)


def test_code_that_only_runs_under_pdb_is_still_watched() -> None:
    seen: list[bool] = []
    names = {"look": lambda: seen.append(in_debugger(threading.get_ident()))}
    debugger = pdb.Pdb(stdin=io.StringIO("look()\ncontinue\n"), stdout=io.StringIO(), nosigint=True, readrc=False)
    thread = threading.Thread(target=debugger.run, args=("look()", names))
    thread.start()
    thread.join()
    assert seen == [True, False]
