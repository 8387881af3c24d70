"""Without `roles=`, a run waits for the processes to ask, and a retry or fork asks those that are alive then."""

import asyncio

import pytest

from streammesh import Agent, Run, solve
from streammesh.errors import RunFailed
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded


def judge(failing=()):
    agent = Agent("judge")

    async def reply(request):
        subject = getattr(request, "topic", None) or request.type
        if subject in failing:
            raise ConnectionError("the model is down")
        return getattr(request, "options", "a")[0]

    for declare in (agent.on("answer"), agent.on("brainstorm"), agent.votes("best"), agent.votes("solve")):
        declare(reply)
    agent.capability("score")(lambda: "a")
    return agent


def flows():
    agent = Agent("flows")
    agent.workflow("solve")(solve)

    @agent.workflow("ask")
    async def ask(run: Run, how: str, count: int = 1):
        if how == "several":
            return "".join({*await asyncio.gather(*(ask(run, way) for way in ("vote", "collect", "collect")))})
        if how == "collect":
            return (await run.collect("answer", at_least=count, timeout=600)).responses[0][1]
        if how == "auction":
            return await run.auction("score", bidders=["judge"])
        decision = await run.vote("Which?", ["a"], topic="best", quorum=count, deadline=600)
        if not decision.decided:
            raise ValueError(decision.invalid)
        return decision.winner

    return agent


@pytest.mark.parametrize(("how", "count"), [("vote", 1), ("vote", 2), ("collect", 1), ("collect", 2), ("auction", 1)])
async def test_a_run_waits_for_its_agents(mesh, how, count):
    async def explained():
        return "looks again for the agents" in (await RunExplainer(mesh.store, mesh.keys).explain(run.id)).text

    async with working(mesh, flows(), *(judge() for _ in range(count - 1)), replay_every_step=True):
        run = await mesh.start("ask", how=how, count=count)
        await eventually(explained)
        async with working(mesh, judge()):
            assert await run.result(30) == "a"


@pytest.mark.costly
@pytest.mark.parametrize(("judges", "error"), [(0, "no live agent has a handler"), (1, "exceeds the number of agents")])
async def test_the_wait_ends_at_the_deadline_and_a_retry_looks_again(mesh, judges, error):
    run = await mesh.start("ask", how="collect", count=2)
    await run_until_idle(mesh, flows(), *(judge() for _ in range(judges)), timeout=120)
    with pytest.raises(RunFailed, match=error):
        await run.result(5)
    await run.retry()
    async with working(mesh, flows(), judge(), judge(), replay_every_step=True):
        assert await run.result(30) == "a"


@pytest.mark.parametrize("how", ["vote", "collect", "several", "solve"])
async def test_a_retry_asks_the_living_agents(mesh, how):
    async with working(mesh, flows(), replay_every_step=True):
        for attempt in range(3):
            failing = ("answer", "best", "solve") if attempt < 2 else ()
            async with working(mesh, judge(failing), judge(failing)):
                if not attempt:
                    run = await (
                        mesh.start(how, problem="?", critique=None) if how == "solve" else mesh.start("ask", how=how)
                    )
                else:
                    await run.retry()
                if failing:
                    with pytest.raises(RunFailed, match=r"judge\.\d+.*ConnectionError: the model is down"):
                        await run.result(30)
                else:
                    assert await run.result(30)
        for id, _ in await mesh.votes.listed():
            await mesh.votes.close(id, by="test")


@pytest.mark.parametrize("how", ["vote", "collect"])
async def test_a_fork_asks_the_living_agents(mesh, how):
    async with working(mesh, flows(), replay_every_step=True):
        async with working(mesh, judge()):
            run = await mesh.start("ask", how=how)
            await run.result(30)
        fork = await run.fork(f"{how}.0")
        async with working(mesh, judge()):
            assert await fork.result(30) == "a"


async def test_the_first_voter_to_return_does_not_decide_alone(mesh):
    def voter(name, choice):
        agent = Agent(name)
        agent.votes("deal")(lambda ballot: choice)
        return agent

    async def decide(run: Run):
        return (await run.vote("Sign?", ["yes", "no"], topic="deal", deadline=600)).winner

    async def lookups():
        return sum(record.get("name") == "agent lookup" for record in await run.history())

    async def looked_again():
        return (await run.history())[-1]["what"] == "end" or await lookups() > before + 1

    (agent := Agent("flows")).workflow("decide")(decide)
    async with working(mesh, voter("legal", "no"), voter("risk", "no"), voter("sales", "yes")):
        pass
    async with working(mesh, agent):
        run = await mesh.start("decide")
        await eventually(lookups)
        async with working(mesh, voter("sales", "yes")):
            before = await lookups()
            await eventually(looked_again)
            async with working(mesh, voter("legal", "no"), voter("risk", "no")):
                assert await run.result(30) == "no"
