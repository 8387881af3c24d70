"""A workflow's Redis writes are applied exactly once, whichever request or reply is lost."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from tests.runs.test_crashes import losing
from tests.runs.test_fencing import Clerk
from tests.support.eventually import eventually
from tests.support.serving import serving

pytestmark = pytest.mark.anyio


def make_agent() -> Agent:
    agent = Agent("clerk")

    @agent.workflow("count")
    async def count(run: Run, steps: int) -> list[int]:
        return [(await run.redis(("INCR", run.key(run.id)), ("RPUSH", run.key("log"), n)))[0] for n in range(steps)]

    return agent


@pytest.mark.parametrize("what", ["request", "reply"])
@pytest.mark.parametrize("script", ["run_commit", "task_claim"])
async def test_redis_writes_of_a_workflow_apply_once_even_if_a_script_request_or_reply_is_lost(
    url: str, namespace: str, script: str, what: str
) -> None:
    """The n-th call of the script, for each n until the run makes fewer of them."""
    for number in range(1, 13):
        async with Mesh.connect(url, namespace=f"{namespace}-{number}") as mesh:
            async with losing(mesh, script, number, what) as losses, serving(mesh, make_agent()):
                assert await (await mesh.start("count", steps=3, id="r")).result(30) == [1, 2, 3]
            assert await mesh.store.command("LRANGE", mesh.keys.user("log"), 0, -1) == ["0", "1", "2"]
            steps = [record for record in await mesh.run("r").history() if record["what"] == "step"]
            assert [record["result"] for record in steps] == [[1, 1], [2, 2], [3, 3]]
        if not losses.lost:
            assert number > 1, "the script was never called"
            return


async def test_redis_writes_of_a_workflow_are_rejected_if_the_agent_no_longer_owns_the_run(
    url: str, namespace: str
) -> None:
    """An operator takes the run away during a step. The commit is fenced together with its Redis writes."""
    clerk = Clerk("clerk")
    async with Mesh.connect(url, namespace=namespace) as mesh, clerk.serving(mesh):
        run = await mesh.start("held", id="r")
        await asyncio.wait_for(clerk.going.wait(), 30)
        await mesh.store.command("HSET", mesh.keys.run("r"), "agent", "", "state", "stuck")
        clerk.gate.set()
        assert clerk.agent.serving
        executor = clerk.agent.serving.parts.run_executor
        assert executor
        await eventually(lambda: executor.services.committer.fenced == 1, timeout=30)
        assert await mesh.store.command("EXISTS", mesh.keys.user("n")) == 0
        await run.resume()
        await run.result(30)
        assert await mesh.store.command("GET", mesh.keys.user("n")) == "1"
