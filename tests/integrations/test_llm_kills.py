"""A conversation is the same whether its worker lives, or is killed after every step."""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

import pytest

from streammesh import Agent, Mesh
from streammesh.testing import working
from tests.integrations.both_ways import PER_RUN, finish
from tests.integrations.frameworks import FRAMEWORKS

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("dropped_runs")]


def bank(framework, log, *, dies):
    """A worker whose model requests and tools write to ``log``. It ``dies`` when its second one begins."""
    done = []

    def effect(line):
        if dies and done:
            os.kill(os.getpid(), signal.SIGKILL)
        done.append(line)
        with log.open("a") as file:
            file.write(f"{line}\n")

    def choose(ctx: framework.Context, customer: str) -> None:
        effect("choose")
        framework.state(ctx).customer = customer
        framework.state(ctx).count += 1

    def pay(ctx: framework.Context) -> None:
        effect(f"pay {framework.state(ctx)}")

    turns = [[("choose", {"customer": "bo"})], [("pay", {})]]
    tools = [framework.tool(choose), framework.tool(pay, approval=True)]
    agent = Agent("bank", lease=5)
    agent.workflow("flow")(framework.flow(turns, tools, on_request=effect))
    return agent


def supervise(name, log, url, namespace):
    """Replace each killed worker. Forking saves the seconds that the framework needs for its imports."""
    agent = bank(FRAMEWORKS[name](), Path(log), dies=True)

    async def serve():
        async with Mesh.connect(url, namespace=namespace) as mesh:
            await agent.serve(mesh)

    while worker := os.fork():
        if os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]) != -signal.SIGKILL:
            return
        os.write(1, b"killed")
    asyncio.run(serve())


@pytest.mark.every_case
@pytest.mark.parametrize("name", FRAMEWORKS)
async def test_kill_after_every_step_changes_no_message_usage_state_or_effect(mesh, tmp_path, name):
    async def conversation():
        return PER_RUN.sub("*", json.dumps(await finish(mesh, await mesh.start("flow")), indent=1))

    async with working(mesh, bank(FRAMEWORKS[name](), tmp_path / "live", dies=False)):
        expected = await conversation()
    command = [sys.executable, "-m", __name__, name, tmp_path / "killed", mesh.url, mesh.namespace]
    supervisor = await asyncio.create_subprocess_exec(
        *command, cwd=Path(__file__).parents[2], stdout=asyncio.subprocess.PIPE, process_group=0
    )
    try:
        assert await conversation() == expected
    finally:
        os.killpg(supervisor.pid, signal.SIGKILL)
        output, _ = await supervisor.communicate()
    assert (tmp_path / "killed").read_text() == (tmp_path / "live").read_text()
    assert output.count(b"killed") == 4


if __name__ == "__main__":
    supervise(*sys.argv[1:])
