"""Inheritance at the limits: of headers, of hops, and of a flow's budget."""

import asyncio
from contextlib import suppress

import pytest

from streammesh import Agent, Mesh, Message, Run, TaskContext, injected, sync
from streammesh.errors import BudgetExceeded, HopLimit, InvalidPayload, StepFailed, TooFewAnswers
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = pytest.mark.parametrize("mesh", [1, 4], ids=["one-shard", "four-shards"], indirect=True)


@pytest.mark.parametrize(
    "bulk", [{"note": "x" * 65_000}, {f"h{n}": "a long value" for n in range(63)}], ids=["long", "many"]
)
async def test_a_call_keeps_its_own_headers_and_the_shortest_inherited_ones(mesh, caplog, bulk):
    agent, own = Agent("shop"), {"trail": "y" * 1000}

    @agent.capability("first", retries=0)
    async def first(context: TaskContext) -> dict:
        return await context.mesh.call("second", {}, headers=own)

    @agent.capability("second", retries=0)
    async def second(context: TaskContext) -> dict:
        await context.mesh.call("third", {}, headers=context.headers)
        return dict(context.headers)

    agent.capability("third")(lambda: None)
    async with working(mesh, agent):
        headers = await mesh.call("first", {}, headers={"tenant": "acme", **bulk}, timeout=30)
    (left_out,) = bulk.keys() - headers.keys()
    assert headers.items() >= {"tenant": "acme", **own}.items()
    assert f"does not inherit the headers ['{left_out}']" in caplog.text


async def test_background_code_that_outlives_its_handler_passes_no_headers(mesh):
    agent, ended, background = Agent("shop"), asyncio.Event(), []

    async def flush():
        await ended.wait()
        return await mesh.call("headers")

    @agent.capability("first")
    async def first() -> None:
        background.append(asyncio.create_task(flush()))

    @agent.capability("headers")
    async def headers(context: TaskContext) -> dict:
        return dict(context.headers)

    async with working(mesh, agent):
        await mesh.call("first", {}, headers={"tenant": "acme"}, timeout=30)
        ended.set()
        assert await background[0] == {}


@pytest.mark.parametrize("handler", ["thread", "executor"])
async def test_the_sync_client_inherits_and_takes_headers_for_votes(mesh, handler):
    agent, seen = Agent("shop"), []

    @agent.on("ask")
    async def ask(message: Message) -> None:
        seen.append((message.headers["tenant"], message.headers["topic"]))

    @agent.votes()
    async def vote(ballot) -> str:
        await mesh.request("ask")
        return "yes"

    @agent.capability("executor", retries=0)
    async def in_executor() -> None:
        await asyncio.get_running_loop().run_in_executor(None, in_thread)

    @agent.capability("thread", retries=0)
    def in_thread() -> None:
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            for roles in (["shop"], None):
                # The request to a voter has a field of this name.
                client.collect("ask", roles=roles, headers={"topic": "own"})
                client.vote("Pay?", ["yes", "no"], roles=roles, headers={"topic": "own"}).require()
            with pytest.raises(InvalidPayload, match="reserved"):
                client.collect("ask", headers={"hops": "0"})

    async with working(mesh, agent):
        await mesh.call(handler, {}, headers={"tenant": "acme", "topic": "inherited"}, timeout=30)
    assert seen == [("acme", "own")] * 4


@pytest.mark.parametrize("through", ["roles", "processes", "auctions"])
@pytest.mark.parametrize("asker", ["run", "handler", "run's task"])
async def test_every_loop_stops_at_the_hop_limit(mesh, through, asker):
    agent, turns, errors = Agent("panel", slots=20), [], []
    mesh.boundaries.hops = 6

    async def ask(api) -> None:
        try:
            if through == "auctions":
                auction = await api.auction("turn", {}, bidders=[], fallback="queue")
                await auction.result() if api is mesh else None
            else:
                await api.collect("turn", roles=["panel"] if through == "roles" else None)
        except (HopLimit, StepFailed, TooFewAnswers) as error:
            errors.append(str(getattr(error, "refused", error)))

    @agent.workflow("asking")
    async def asking(run: Run) -> None:
        await (ask(run) if asker == "run" else run.call("ask"))

    @agent.capability("ask")
    async def ask_in_task() -> None:
        await ask(mesh)

    @agent.capability("turn")
    async def turn() -> None:
        turns.append(1)
        assert len(turns) <= 7
        await (ask(mesh) if asker == "handler" else (await mesh.start("asking")).result())

    if through == "roles" and asker != "handler":

        @agent.on("turn")
        async def role(run: Run, message: Message) -> None:
            await run.step(count)
            await (ask(run) if asker == "run" else run.call("ask"))

    else:

        @agent.on("turn")
        async def on_turn(message: Message) -> None:
            await turn()

    async def count() -> None:
        turns.append(1)
        assert len(turns) <= 7

    async with working(mesh, agent):
        await (await mesh.start("asking")).result(60)
    assert 2 <= len(turns) <= 6
    assert errors
    assert all("hop" in error for error in errors)


@pytest.mark.parametrize("step", ["local", "task", "auction", "role", "process"])
async def test_each_execution_of_a_step_has_its_own_budget(mesh, step):
    agent, answered = Agent("monitor"), []
    mesh.boundaries.messages, mesh.boundaries.tasks = 4, 2

    @agent.on("inner")
    async def inner(message: Message) -> None:
        assert not any(name.startswith("~") for name in message.path)
        answered.append(message.correlation)

    @agent.on("outer")
    async def outer(message: Message) -> None:
        with suppress(BudgetExceeded):
            for _ in range(10):
                await mesh.request("inner")

    @agent.capability("relay")
    async def relay() -> None:
        await mesh.request("outer")

    @agent.capability("check")
    async def check(mesh: Mesh = injected) -> None:
        await mesh.call("relay")

    @agent.on("check")
    async def on_check(message: Message) -> None:
        await mesh.call("relay")

    async def check_here(mesh: Mesh = injected) -> None:
        await mesh.call("relay")

    @agent.workflow("watch")
    async def watch(run: Run, round: int = 0) -> None:
        for _ in range(2):
            await {
                "local": lambda: run.step(check_here),
                "task": lambda: run.call("check"),
                "auction": lambda: run.auction("check", {}, bidders=[], fallback="queue"),
                "role": lambda: run.collect("check", roles=["monitor"]),
                "process": lambda: run.collect("check"),
            }[step]()
        if not round:
            run.continue_as_new(round=1)

    @agent.capability("begin")
    async def begin() -> None:
        await mesh.start("watch", id="watch")

    async with working(mesh, agent):
        await mesh.call("begin", timeout=30)
        await mesh.run("watch").result(60)
        # Each of the four executions is stopped after its four messages.
        await eventually(lambda: answered == ["watch"] * 12)
        await mesh.erase(runs=["watch"])
    assert not await mesh.store.command("KEYS", f"{mesh.keys.prefix(0)}corr:watch*")
