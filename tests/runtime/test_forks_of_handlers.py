"""A process that a sync handler forks exits with its own exit code, as in any other program."""

from __future__ import annotations

import multiprocessing
import re
import subprocess
import sys
from collections.abc import Callable

import pytest

from streammesh import Agent, Mesh, Run, sync
from streammesh.testing import working
from tests.conftest import PATIENCE, ended

pytestmark = pytest.mark.anyio


def _codes() -> list[int | None]:
    found = []
    for function in (int, sys.exit):
        process = multiprocessing.get_context("fork").Process(target=function, args=(4,))
        process.start()
        process.join(30)
        found.append(process.exitcode)
    return found


async def test_process_forked_from_a_handler_thread_keeps_its_exit_code() -> None:
    agent = Agent("forks")

    @agent.capability("codes")
    def codes() -> list[int | None]:
        return _codes()

    @agent.workflow("step")
    async def step(run: Run) -> list[int | None]:
        return await run.step(_codes)

    async with Mesh.connect("memory://") as mesh, working(mesh, agent):
        assert await mesh.call("codes", timeout=60) == [0, 4]
        assert await (await mesh.start("step")).result(60) == [0, 4]


def test_forked_process_does_not_inherit_the_trace_context_and_deadline_of_the_task() -> None:
    """The workers of a process pool outlive the task that made them, and its deadline."""
    code = (
        "import os; from streammesh.wire.lineage import Lineage, lineage; lineage.set(Lineage('first', 'first'))\n"
        "if not os.fork(): os._exit(lineage.get() is not None)\n"
        "raise SystemExit(os.wait()[1] != 0 or lineage.get() is None)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


FORKING = """
import asyncio, os, sys
from streammesh import Agent
agent = Agent("forking", grace=1)

def ended(child): return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

def end(way):
    if way == "exit": sys.exit(7)
    if way == "raise": raise ValueError("said by the fork")
@agent.capability("loop")
async def on_the_loop(way: str) -> int:
    child = os.fork()
    if child: return ended(child)
    if way == "await": await asyncio.sleep(0)
    if way == "wait": await asyncio.sleep(60)
    end(way)
@agent.capability("thread")
def in_a_thread(way: str) -> int:
    child = os.fork()
    return ended(child) if child else end(way)
agent.capability("process", isolation="process")(in_a_thread)
if __name__ == "__main__":
    agent.run(URL, namespace=SPACE)
"""


@pytest.mark.full
def test_forked_process_exits_when_it_returns_from_the_handler(
    script: Callable[..., subprocess.Popen[str]], url: str, namespace: str
) -> None:
    """It has a copy of the agent, and its connections: it would go on as a second one."""
    program = script(FORKING)
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        for way, code in {"return": 0, "exit": 7, "raise": 1}.items():
            for name in ("loop", "thread", "process"):
                assert mesh.call(name, way=way, timeout=PATIENCE) == code, (name, way)
        assert mesh.call("loop", way="await", timeout=PATIENCE) == 0
        assert mesh.call("loop", way="wait", timeout=PATIENCE) in (0, 1)
        assert len(mesh.agents()) == 1
    program.terminate()
    _, _, err = ended(program)
    assert "ValueError: said by the fork" in err
    # Python 3.14 itself refuses to go on with a task in a fork, and logs that. The callback is a wakeup if the task's
    # future completed around the time of the fork.
    errors = [line for line in err.splitlines() if "ERROR" in line]
    assert all(sys.version_info >= (3, 14) and re.search("TaskStepMethWrapper|task_wakeup", line) for line in errors), (
        err
    )
    assert err.count("is not the running loop") == len(errors), err
