"""With fallback="wait", only agents with the names of the invited bidders run an auctioned task."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, CallForBids, Refusal, Run
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded
TERMS = {"bidders": ["local"], "fallback": "wait", "window": 30, "confirm": 30}


def summarizer(name, gate, started, *, limited=False):
    agent = Agent(name, slots=1, grace=0)
    agent.limit("model", concurrency=8)

    @agent.capability("summarize", limits=["model"] if limited else [])
    async def summarize() -> str:
        started.append(name)
        await gate.wait()
        return name

    @agent.capability("index")
    async def index() -> str:
        return name

    @agent.workflow("digest")
    async def digest(run: Run) -> str:
        return await run.auction("summarize", **TERMS)

    return agent


async def passed_on(mesh, count):
    """Wait until the uninvited agent has had some of the tasks."""

    async def counted():
        return sum("cloud" in task.fields.get("refused", "") for task in await records()) >= count

    async def records():
        return [await mesh.task(task.id).record() for task in await mesh.tasks(capability="summarize")]

    await eventually(counted)


@pytest.mark.parametrize("with_limit", [False, True])
async def test_tasks_wait_while_the_invited_bidder_is_busy(mesh, with_limit):
    gate, started = asyncio.Event(), []
    async with working(mesh, *(summarizer(name, gate, started, limited=with_limit) for name in ("local", "cloud"))):
        handles = [await mesh.auction("summarize", **TERMS) for _ in range(4)]
        handles += [await mesh.start("digest") for _ in range(2)]
        await passed_on(mesh, 4)
        gate.set()
        assert [await handle.result(30) for handle in handles] == ["local"] * 6
    assert started == ["local"] * 6


@pytest.mark.leaves_work  # The first agent is invited again after it has left.
async def test_a_task_waits_through_a_restart_of_the_bidder_that_was_invited_by_id(mesh, mesh_clock):
    gate, started = asyncio.Event(), []
    async with working(mesh, summarizer("cloud", gate, started)):
        async with working(mesh, local := summarizer("local", gate, started)):
            auction = await mesh.auction("summarize", **TERMS | {"bidders": [local.serving.id]})
            await eventually(lambda: started)
        task = mesh.task((await auction.record()).task)

        async def waits():
            return (await task.record()).error == "it waits for an agent named local that offers summarize"

        await eventually(waits)
        gate.set()
        async with working(mesh, summarizer("local", gate, started)):
            await mesh_clock.jump(seconds=30)
            assert await auction.result(30) == "local"
    assert started == ["local", "local"]


async def test_a_task_that_the_invited_bidder_refuses_expires_instead_of_moving(mesh, mesh_clock):
    gate, started, asked = asyncio.Event(), [], []
    local = summarizer("local", gate, started)

    @local.bids("summarize")
    async def refuse(call: CallForBids) -> Refusal:
        asked.append(call.auction)
        return Refusal("the model is loading")

    async with working(mesh, local, summarizer("cloud", gate, started)):
        auction = await mesh.auction("summarize", **TERMS, deadline=3600)
        await eventually(lambda: len(asked) >= 3)
        await mesh_clock.jump(hours=2)

        async def expired():
            return (await auction.record()).state == "expired"

        await eventually(expired)
    assert started == []


async def test_a_task_that_inherits_the_headers_may_run_anywhere(mesh):
    agent = summarizer("cloud", asyncio.Event(), [])
    async with working(mesh, agent):
        assert await mesh.call("index", headers={"auction.bidders": "local"}, timeout=30) == "cloud"
