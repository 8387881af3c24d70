"""Processes that a plain handler forks end with the code that they give, as in any other program."""

from __future__ import annotations

import multiprocessing
import subprocess
import sys

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import working

pytestmark = pytest.mark.anyio


def _codes() -> list[int | None]:
    found = []
    for function in (int, sys.exit):
        process = multiprocessing.get_context("fork").Process(target=function, args=(4,))
        process.start()
        process.join(30)
        found.append(process.exitcode)
    return found


async def test_a_fork_of_a_thread_has_the_exit_code_that_it_gives() -> None:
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


def test_a_fork_is_in_no_flow() -> None:
    """The workers of a process pool outlive the task that made them, and its deadline."""
    code = (
        "import os; from streammesh.wire.lineage import Lineage, lineage; lineage.set(Lineage('first', 'first'))\n"
        "if not os.fork(): os._exit(lineage.get() is not None)\n"
        "raise SystemExit(os.wait()[1] != 0 or lineage.get() is None)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
