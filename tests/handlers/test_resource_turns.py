"""A resource never has more callers than `at_once`, and is not closed while a thread uses it."""

import asyncio
import random
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, contextmanager

import pytest

from streammesh import Agent, Ballot, Defer, Message, Run, TaskContext, Work, injected
from streammesh.errors import AgentDied, ConfigError, NoBids, Refused, TaskDead
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.seeds import seeds

pytestmark = pytest.mark.sharded


class Model:
    def __init__(self):
        self.calls, self.inside, self.peak, self.closed = [], [], 0, False
        self.gate = threading.Event()

    def infer(self, text):
        self.inside.append(text)
        self.calls.append(text)
        self.peak = max(self.peak, len(self.inside))
        self.gate.wait(60) if text == "hold" else time.sleep(0.003)
        self.inside.remove(text)
        return text

    @contextmanager
    def held(self):
        try:
            yield
        finally:
            self.gate.set()


class Pipeline:
    def __init__(self, model):
        self.infer = model.infer


def infer_in_step(text: str, model: Model = injected) -> str:
    return model.infer(text)


def owner(at_once=1, timeout=None, **options):
    agent, loaded = Agent("gpu", **options), Model()

    @agent.lifespan(at_once=at_once)
    async def load() -> AsyncIterator[Model]:
        try:
            yield loaded
        finally:
            loaded.closed = True

    @agent.lifespan
    async def wrap(model: Model) -> AsyncIterator[Pipeline]:
        yield Pipeline(model)

    @agent.capability("thread", timeout=timeout)
    def thread(text: str, model: Model) -> str:
        return model.infer(text)

    @agent.capability("coroutine", timeout=timeout)
    async def coroutine(text: str, pipeline: Pipeline) -> str:
        return await asyncio.to_thread(pipeline.infer, text)

    @agent.batch("batch", size=3, wait=0, timeout=timeout)
    def batch(items: list[dict], model: Model) -> list[str]:
        return [model.infer(item["text"]) for item in items]

    @agent.capability("other")
    async def other(ctx: TaskContext) -> str:
        return ctx.agent

    @agent.on("ask")
    def ask(message: Message, model: Model) -> str:
        return model.infer(message.payload)

    @agent.votes()
    def vote(ballot: Ballot, model: Model) -> str:
        return model.infer(ballot.options[0])

    @agent.workflow("steps")
    async def steps(run: Run, text: str) -> str:
        return await run.step(infer_in_step, text)

    return agent, loaded


def waiting(agent):
    resources = {turns for claimer in agent.serving.parts.dedicated for turns in claimer.turns}
    return sum(len(turns._waiting) for turns in resources)


async def use(mesh, kind, text):
    match kind:
        case "request":
            return await mesh.request("ask", text)
        case "ballot" | "role":
            return (await mesh.vote("Which?", [text, "-"], roles=["gpu"] if kind == "role" else None)).winner
        case "step":
            return await (await mesh.start("steps", text=text)).result(60)
        case "routed":
            return await mesh.call("thread", text=text, to="gpu")
    return await mesh.call(kind, text=text)


TASKS = ["thread", "coroutine", "batch"]
KINDS = [*TASKS, "request", "ballot", "role", "step", "routed"]


@pytest.mark.parametrize("seed", seeds(2, 20))
async def test_every_kind_of_call_takes_a_turn(mesh, seed):
    agent, model = owner(at_once := 1 + seed % 2)
    kinds = random.Random(seed).sample(KINDS * 5, 40)
    texts = [f"{kind} {number}" for number, kind in enumerate(kinds)]
    async with working(mesh, agent):
        assert await asyncio.gather(*(use(mesh, text.split()[0], text) for text in texts)) == texts
    assert sorted(model.calls) == sorted(texts)
    assert model.peak <= at_once
    assert model.closed


async def test_all_turns_are_used(mesh):
    agent, model = owner(3)
    async with working(mesh, agent):
        with model.held():
            calls = asyncio.gather(*(use(mesh, "thread", "hold") for _ in range(4)))
            await eventually(lambda: len(model.inside) == 3)
        await calls
    assert model.peak == 3


@pytest.mark.parametrize("holder", ["thread", "rank"])
async def test_a_call_with_two_resources_takes_a_turn_of_each(mesh, holder):
    class Ranker(Model):
        pass

    (agent, model), ranker = owner(), Ranker()

    @agent.lifespan(at_once=1)
    async def load_ranker() -> AsyncIterator[Ranker]:
        yield ranker

    @agent.capability("rank")
    def rank(text: str, ranker: Ranker) -> str:
        return ranker.infer(text)

    @agent.on("both")
    def both(message: Message, model: Model, ranker: Ranker) -> str:
        return ranker.infer(model.infer(message.payload))

    async with working(mesh, agent):
        with model.held(), ranker.held():
            holding = await mesh.enqueue(holder, text="hold")
            await eventually(lambda: model.inside or ranker.inside)
            request = asyncio.create_task(mesh.request("both", "next"))
            await eventually(lambda: waiting(agent) or request.done())
        assert [await holding.result(30), await request] == ["hold", "next"]
    assert (model.peak, ranker.peak) == (1, 1)


@pytest.mark.parametrize("holder", ["thread", "batch", "request", "step"])
async def test_a_busy_agent_leaves_its_backlog_to_a_replica_and_runs_other_tasks(mesh, holder):
    (busy, model), (idle, spare) = owner(), owner()
    async with working(mesh, busy):
        with model.held():
            holding = asyncio.create_task(use(mesh, holder, "hold"))
            await eventually(lambda: model.inside)
            assert await mesh.call("other") == busy.serving.id
            # A shard's first claim has to connect, and would take tasks that arrive in the meantime.
            loops = [loop for claimer in busy.serving.parts.dedicated for loop in claimer.shards]
            await eventually(lambda: not any(loop.asked for loop in loops))
            tasks = [await mesh.enqueue(kind, text=kind) for kind in TASKS * 3]
            async with working(mesh, idle):
                assert [await task.result(30) for task in tasks] == TASKS * 3
        await holding
    assert (model.calls, len(spare.calls)) == (["hold"], 9)


@pytest.mark.parametrize(
    ("route", "stranger"), [({"to": "gpu"}, False), ({"to": "gpu"}, True), ({"affinity": "a"}, False)]
)
@pytest.mark.parametrize("holder", ["thread", "batch"])
async def test_routed_tasks_leave_the_slots_free_and_move_to_an_idle_replica(mesh, holder, route, stranger):
    (busy, model), (idle, spare), other = owner(slots=2), owner(), Agent("cpu")
    for kind in TASKS if stranger else ["unrelated"]:
        other.capability(kind)(lambda text: "on the wrong agent")
    async with working(mesh, busy):
        with model.held():
            running = await mesh.enqueue(holder, text="hold", **route)
            await eventually(lambda: model.inside)
            pinned = await mesh.enqueue("thread", text="pinned", to=busy.serving.id)
            tasks = [await mesh.enqueue(kind, text=kind, **route) for kind in TASKS * 2]
            assert await (await mesh.enqueue("other", to=busy.serving.id)).result(30) == busy.serving.id
            async with working(mesh, other, idle):
                assert [await task.result(30) for task in tasks] == TASKS * 2
        assert [await running.result(30), await pinned.result(30)] == ["hold", "pinned"]
        await eventually(lambda: busy.serving.parts.tasks.slots.open == 2)
    assert (model.calls, sorted(spare.calls)) == (["hold", "pinned"], sorted(TASKS * 2))


async def test_a_task_that_left_a_busy_agent_stays_with_that_name_and_can_return(mesh, mesh_clock):
    (busy, model), replica, stranger = owner(), Agent("gpu"), Agent("cpu")
    stranger.capability("thread")(lambda text: "on the wrong agent")

    @replica.capability("thread")
    async def defer(text: str) -> str:
        raise Defer(3600)

    async def is_in(state):
        return (await task.record()).state == state

    async def placed():
        return waiting(busy) or await is_in("succeeded")

    async with working(mesh, busy):
        with model.held():
            await mesh.enqueue("thread", text="hold")
            await eventually(lambda: model.inside)
            task = await mesh.enqueue("thread", text="next", to="gpu")
            await eventually(lambda: waiting(busy))
            async with working(mesh, replica):
                await eventually(lambda: is_in("delayed"))
            async with working(mesh, stranger):
                await mesh_clock.jump(hours=2)
                await eventually(placed)
        assert await task.result(30) == "next"


async def test_a_routed_task_keeps_its_agent_while_the_replica_is_busy_too(mesh):
    (first, model), (second, spare) = owner(), owner()

    async def all_occupied():
        return all(peer.fields["occupied"] for peer in await mesh.agents())

    async with working(mesh, first, second):
        with model.held(), spare.held():
            for agent in (first, second):
                await mesh.enqueue("thread", text="hold", to=agent.serving.id)
            await eventually(all_occupied)
            task = await mesh.enqueue("thread", text="next", affinity="a")
            await eventually(lambda: waiting(first) + waiting(second))
            for agent in (first, second):
                await agent.serving.parts.task_executor.routed.reassign(0)
            assert await mesh.call("other")
            assert waiting(first) + waiting(second) == 1
        assert await task.result(30) == "next"


async def test_auctions_are_refused_while_the_resource_is_busy_or_the_capability_is_paused(mesh):
    agent, model = owner()

    async def refusal(kind):
        auction = await mesh.auction(kind, text="won", fallback="none", window=30)
        with pytest.raises(NoBids):
            await auction.result(30)
        return [bid.reason for bid in (await auction.record()).bids]

    await mesh.pause("batch")
    async with working(mesh, agent):
        assert await refusal("batch") == ["paused"]
        with model.held():
            await mesh.enqueue("thread", text="hold")
            await eventually(lambda: model.inside)
            assert await refusal("thread") == ["full"]
    assert model.calls == ["hold"]


async def test_requests_do_not_starve_tasks(mesh):
    agent, _ = owner()

    async def ask():
        while not tasks.done():
            await use(mesh, "request", "again")

    async def work():
        await eventually(lambda: waiting(agent) > 3)
        return [await use(mesh, kind, kind) for kind in TASKS]

    async with working(mesh, agent):
        tasks = asyncio.create_task(work())
        await asyncio.gather(*(ask() for _ in range(12)))
    assert tasks.result() == TASKS


async def test_the_wait_for_a_turn_is_not_part_of_the_timeout(mesh):
    agent, model = owner()

    @agent.around
    async def middleware(work: Work):
        yield

    @agent.capability("quick", timeout=0.05)
    async def quick(model: Model) -> str:
        return "done"

    @agent.capability("later", timeout=0.2)
    async def later() -> None:
        await asyncio.Event().wait()

    async with working(mesh, agent):
        with model.held():
            holding = asyncio.create_task(use(mesh, "request", "hold"))
            await eventually(lambda: model.inside)
            task = await mesh.enqueue("quick", to="gpu")
            await eventually(lambda: waiting(agent))
            with pytest.raises(TaskDead, match="took longer"):
                await mesh.call("later")
        assert [await task.result(30), await holding] == ["done", "hold"]


@pytest.mark.parametrize("kind", TASKS)
async def test_a_timed_out_thread_keeps_its_turn(mesh, kind):
    (agent, model), (replica, spare) = owner(timeout=0.5), owner()
    async with working(mesh, agent):
        with model.held():
            with pytest.raises(TaskDead, match="took longer"):
                await use(mesh, kind, "hold")
            request = asyncio.create_task(use(mesh, "request", "next"))
            await eventually(lambda: waiting(agent))
            task = await mesh.enqueue(kind, text="elsewhere")
            async with working(mesh, replica):
                await task.result(30)
        assert await request == "next"
    assert (model.peak, spare.calls) == (1, ["elsewhere"])


async def test_a_drain_hands_back_the_tasks_that_wait_for_a_turn(mesh):
    (agent, model), (replica, spare) = owner(), owner()
    async with working(mesh, agent):
        with model.held():
            first = await mesh.enqueue("thread", text="hold")
            await eventually(lambda: model.inside)
            second = await mesh.enqueue("thread", text="second", to="gpu")
            await eventually(lambda: waiting(agent))
            agent.stop()
            await eventually(lambda: not waiting(agent))
    async with working(mesh, replica):
        assert [await first.result(30), await second.result(30)] == ["hold", "second"]
    assert (model.calls, spare.calls) == (["hold"], ["second"])


@pytest.mark.leaves_work
@pytest.mark.parametrize(
    ("kind", "at_once"), [("thread", 1), ("coroutine", None), ("batch", None), ("step", None), ("request", 1)]
)
async def test_a_resource_is_closed_only_after_its_thread(mesh, kind, at_once):
    (agent, model), flushed = owner(at_once, grace=0), []

    @agent.lifespan
    async def unrelated() -> AsyncIterator[None]:
        yield
        flushed.append(True)

    with model.held():
        async with working(mesh, agent):
            call = asyncio.create_task(use(mesh, kind, "hold"))
            await eventually(lambda: model.inside)
            call.cancel()
        assert (flushed, model.closed) == ([True], False)
    await eventually(lambda: model.closed)


@pytest.mark.leaves_work
async def test_a_request_without_a_turn_is_refused_at_the_end_of_a_drain(mesh):
    agent, model = owner(grace=0)
    with model.held():
        async with working(mesh, agent):
            await mesh.enqueue("thread", text="hold")
            await eventually(lambda: model.inside)
            request = asyncio.create_task(use(mesh, "request", "late"))
            await eventually(lambda: waiting(agent))
        with pytest.raises(Refused, match="before the request had its turn"):
            await request
    await eventually(lambda: model.closed)
    assert model.calls == ["hold"]


async def test_a_request_that_a_draining_agent_never_read_goes_to_a_replica(mesh, monkeypatch):
    (agent, model), (replica, spare) = owner(), owner()
    async with AsyncExitStack() as later:
        async with working(mesh, agent):
            with model.held():
                holding = asyncio.create_task(use(mesh, "request", "hold"))
                await eventually(lambda: model.inside)
                cached, peers, parts = await mesh.peers(), mesh.roster.peers, agent.serving.parts
                await later.enter_async_context(working(mesh, replica))
                agent.stop()
                await eventually(lambda: parts.mail.slots.draining and not any(s.reading for s in parts.mail.shards))

                async def outdated(capability=None, *, fresh=False):
                    return await peers(capability, fresh=True) if fresh else cached

                async def delivered():
                    return await mesh.store.command("XLEN", mesh.keys.mail(parts.id)) == 2

                monkeypatch.setattr(mesh.roster, "peers", outdated)
                late = asyncio.create_task(use(mesh, "request", "late"))
                await eventually(delivered)
        assert [await holding, await late] == ["hold", "late"]
    assert (model.calls, spare.calls) == (["hold"], ["late"])


@pytest.mark.leaves_work
async def test_a_request_that_a_drain_interrupted_is_not_repeated(mesh):
    (agent, model), (replica, spare) = owner(grace=0), owner()
    with model.held():
        async with working(mesh, agent):
            request = asyncio.create_task(use(mesh, "request", "hold"))
            await eventually(lambda: model.inside)
            spare.gate.set()
            async with working(mesh, replica):
                agent.stop()
                with pytest.raises(AgentDied):
                    await request
    await eventually(lambda: model.closed)
    assert not spare.calls


async def test_uses_that_cannot_take_turns_are_rejected(mesh):
    agent, _ = owner()
    async with working(mesh, agent):
        with pytest.raises(ConfigError, match="declare it before"):
            await agent.announce("late", infer_in_step)
        with pytest.raises(ConfigError, match="pause the capability"):
            await agent.withdraw("thread")

    @agent.around
    async def middleware(work: Work, model: Model = injected):
        yield

    with pytest.raises(ConfigError, match="lifespan load, which has at_once"):
        await agent.serve(mesh)
    with pytest.raises(ConfigError, match="at_once"):
        owner(0)
