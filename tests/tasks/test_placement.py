"""Routed work waits for its agent. It stays with its name, and never runs where a bid function refuses it."""

import asyncio

import pytest

from streammesh import Agent, Bid, CallForBids, Refusal, Run, TaskContext
from streammesh.errors import AuctionExpired, RunFailed
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = [pytest.mark.sharded, pytest.mark.quick_heartbeats, pytest.mark.full]


def server(name, gate=None, model=None, limits=()):
    agent = Agent(name, slots=1, grace=0)
    agent.limit("gpus", concurrency=5)

    @agent.capability("generate", limits=limits)
    async def generate(ctx: TaskContext, wanted: str = ""):
        assert ctx.headers == {}
        if gate:
            await gate.wait()
        return model or name

    @agent.bids("generate")
    async def bid(call: CallForBids):
        return Bid() if call.payload["wanted"] == (model or name) else Refusal("another model is loaded")

    @agent.workflow("ask")
    async def ask(run: Run, agent: str):
        return await run.call("generate", to=agent)

    return agent


async def shows(task, field, text):
    async def found():
        return text in (await task.record()).fields.get(field, "")

    await eventually(found)


async def results(handles):
    return {await handle.result(60) for handle in handles}


@pytest.mark.leaves_work
async def test_routed_tasks_outlive_their_last_agent(mesh):
    agent = server("large", asyncio.Event())
    async with working(mesh, agent):
        auction = await mesh.auction("generate", wanted="large", window=30, confirm=30)
        await shows(auction, "state", "working")
        routes = [{"to": "large"}, {"to": agent.serving.id}, {"affinity": "chat-7"}]
        tasks = [await mesh.enqueue("generate", **route) for route in routes]
    async with working(mesh, server("large")):
        assert await results([auction, *tasks]) == {"large"}


async def test_a_task_stays_with_its_busy_name_and_moves_to_a_replica(mesh):
    gate = asyncio.Event()
    async with working(mesh, server("large", gate), server("small")):
        await shows(first := await mesh.enqueue("generate", to="large"), "state", "running")
        tasks = [await mesh.enqueue("generate", to="large") for _ in range(3)]
        tasks.append(await mesh.start("ask", agent="large"))
        await eventually(lambda: _open_tasks(mesh, 5))
        # These tasks are free to move, so their results show that the busy agent has checked its inbox.
        assert await results([await mesh.enqueue("generate", affinity=f"key-{n}") for n in range(12)]) == {"small"}
        async with working(mesh, server("large", model="replica")):
            assert await results(tasks) == {"replica"}
        gate.set()
        await first.result(30)


async def _open_tasks(mesh, count):
    return len(await mesh.tasks("open")) == count


async def test_a_run_waits_for_a_name_but_not_for_an_id(mesh):
    async with working(mesh, server("small"), replay_every_step=True):
        with pytest.raises(RunFailed, match="UnknownAgent"):
            await (await mesh.start("ask", agent="large.99")).result(30)
        run = await mesh.start("ask", agent="large")
        (task,) = await eventually(lambda: mesh.tasks("open"))
        await shows(mesh.task(task.id), "error", "waits for an agent named large")
        async with working(mesh, server("large")):
            assert await run.result(60) == "large"


@pytest.mark.parametrize(("names", "limits"), [("large small", ()), ("gpu gpu", ()), ("large small", ["gpus"])])
async def test_an_auctioned_task_waits_for_the_suitable_agent_that_is_busy(mesh, names, limits):
    gate, (first, second) = asyncio.Event(), names.split()
    refuser = server(second, None, "small", limits)
    async with working(mesh, server(first, gate, "large", limits), refuser):
        auctions = [await mesh.auction("generate", wanted="large") for _ in range(3)]
        await eventually(lambda: refuser.serving.parts.tasks.settler.settled >= 2)
        gate.set()
        assert await results(auctions) == {"large"}


async def test_an_auctioned_task_that_all_refuse_waits_for_a_suitable_agent_until_its_deadline(mesh):
    async with working(mesh, server("small")):
        with pytest.raises(AuctionExpired):
            await (await mesh.auction("generate", wanted="large", deadline=0.3)).result(30)
        auction = await mesh.auction("generate", wanted="large")
        await shows(auction, "state", "queued")
        await shows(mesh.task(f"{auction.id}/work"), "error", "another model is loaded")
    # The refusal also holds for a restarted agent, which has another ID.
    async with working(mesh, server("small"), server("large")):
        assert await auction.result(60) == "large"


async def test_a_refused_task_does_not_use_up_a_rate_limit(mesh):
    small, large = (server(name, limits=["calls"]) for name in ("small", "large"))
    for agent in (small, large):
        agent.limit("calls", rate=(2, 3600), burst=2)
    async with working(mesh, small):
        auction = await mesh.auction("generate", wanted="large")
        await eventually(lambda: small.serving.parts.tasks.settler.settled >= 3)
        async with working(mesh, large):
            assert await auction.result(60) == "large"
