"""`run.call` sends the tasks of an affinity key to the agent that a client would choose."""

import pytest

from streammesh import Agent, Reject, Run, TaskContext
from streammesh.errors import RunFailed
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded


def server(broken=False):
    agent = Agent("gpu")

    @agent.capability("generate")
    async def generate(ctx: TaskContext, affinity: str = "") -> str:
        if broken:
            raise Reject
        return affinity or ctx.agent

    return agent


def flows():
    agent, generate = Agent("flows"), server().handlers["generate"].function

    @agent.workflow("chat")
    async def chat(run: Run, chat: str) -> list[str]:
        return [
            await run.call("generate", {}, affinity=chat),
            await run.call(generate.with_options(affinity=chat)),
            *await run.map(generate.with_options(affinity=chat), [{}] * 2),
            await run.call("generate", affinity="field"),
            await run.call(generate, affinity="field"),
        ]

    return agent


async def test_affinity_is_an_option_except_among_keyword_fields(mesh):
    mesh.testing_hooks.replays_every_step = True
    async with working(mesh, server(), server(), server()), working(mesh, flows()):
        await mesh.peers(fresh=True)
        for chat in "abc":
            home = await mesh.call("generate", {}, affinity=chat)
            assert await (await mesh.start("chat", chat=chat)).result(30) == [home] * 4 + ["field"] * 2


async def test_the_task_waits_for_an_agent(mesh):
    async with working(mesh, flows()):
        run = await mesh.start("chat", chat="a")

        async def parked():
            return (await run.head()).state == "parked"

        await eventually(parked)
        async with working(mesh, agent := server()):
            assert (await run.result(30))[0] == agent.serving.id


async def test_a_retry_does_not_depend_on_the_agent_of_the_first_try(mesh):
    async with working(mesh, flows()):
        async with working(mesh, server(broken=True)):
            run = await mesh.start("chat", chat="a")
            with pytest.raises(RunFailed):
                await run.result(30)
        async with working(mesh, agent := server()):
            await run.retry()
            assert (await run.result(30))[0] == agent.serving.id


async def test_a_deployment_may_add_affinity_to_open_runs(mesh):
    def release(**options):
        agent = server()

        @agent.workflow("chat")
        async def chat(run: Run) -> list[str]:
            replies = []
            for _ in range(2):
                replies.append(await run.call("generate", {}, **options))
                run.set_status(replies=len(replies))
                await run.signal("next")
            return replies

        return agent

    mesh.testing_hooks.replays_every_step = True
    async with working(mesh, release()):
        run = await mesh.start("chat")
        await eventually(run.status)
    async with working(mesh, release(affinity="a")):
        await run.signal("next")
        await run.signal("next")
        assert await run.result(30) == ["gpu.1", "gpu.2"]
