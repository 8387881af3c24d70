"""An erasure finds follow-up work by its inherited headers, but spares work that another customer has joined."""

import asyncio

import pytest

from streammesh import Agent, Ballot, Mesh, Run, TaskContext, injected
from streammesh.erasure.erasure import Erasure
from streammesh.erasure.selection import Selection
from streammesh.errors import AuctionNotFound, VoteNotFound
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually

pytestmark = [
    pytest.mark.parametrize("mesh", [1, 4], ids=["one-shard", "four-shards"], indirect=True),
    pytest.mark.leaves_work,
]
ADA, BOB = {"customer": "ada", "region": "eu"}, {"customer": "bob", "region": "eu"}


def shop() -> Agent:
    agent = Agent("shop")

    async def remind(mesh: Mesh = injected) -> None:
        await mesh.enqueue("unserved", id="reminder")

    @agent.workflow("payout")
    async def payout(run: Run) -> dict:
        await run.step(remind)
        await run.start_child("part")
        await run.signal("close")
        return dict(run.headers)

    @agent.workflow("part")
    async def part(run: Run) -> None:
        await run.call("unserved")

    @agent.capability("courier")
    async def courier(context: TaskContext) -> None:
        await context.mesh.enqueue("unserved", id="label")

    @agent.capability("order")
    async def order(context: TaskContext, signals: list) -> None:
        await context.mesh.start("payout", {}, id="monday", signals=[tuple(signal) for signal in signals])
        await context.mesh.call("courier", id="van")

    return agent


async def order(mesh, headers, signals=()):
    await mesh.call("order", {"signals": signals}, headers=headers, timeout=30)

    async def all_started():
        return len(await mesh.tasks(capability="unserved")) == 3

    await eventually(all_started)


@pytest.mark.parametrize("signals", [[], [["due", "bob"]]], ids=["attach", "signals"])
async def test_joined_work_stays_with_all_that_it_started(mesh, serve, signals):
    await serve(shop())
    await order(mesh, ADA)
    await order(mesh, BOB, signals)
    erased = await mesh.erase(header=ADA)
    assert (erased.runs, erased.tasks) == (0, 1)
    assert erased.warnings[0].startswith("run monday, task van and the work that they started were kept")
    await mesh.run("monday").signal("close")
    assert await mesh.run("monday").result(30) == ADA
    # All callers agree on the region.
    erased = await mesh.erase(header={"region": "eu"})
    assert (erased.runs, erased.tasks, erased.warnings) == (2, 5, ())


async def test_work_that_only_the_same_customer_has_joined_is_erased(mesh, serve):
    await serve(shop())
    for headers in (ADA, ADA | {"region": "us"}):
        await order(mesh, headers)
    erased = await mesh.erase(header={"customer": "ada"})
    assert (erased.runs, erased.tasks, erased.warnings) == (2, 6, ())


async def test_a_caller_without_the_header_protects_only_work_that_has_inherited_it(mesh, serve):
    await serve(shop())
    for headers in (ADA, {}):
        await order(mesh, headers)
        await mesh.enqueue("unserved-too", {}, id="invoice", headers=headers)
    erased = await mesh.erase(header=ADA)
    assert (erased.runs, erased.tasks) == (0, 2)
    assert erased.warnings[0].startswith("run monday, task van and")


@pytest.mark.parametrize("option", ["unique", "debounce"])
@pytest.mark.parametrize("first", [ADA, BOB], ids=["first", "last"])
async def test_a_task_that_the_runs_of_two_customers_share_still_serves_the_other(mesh, serve, option, first):
    agent, pricing = Agent("shop"), Agent("pricing")
    pricing.capability("rates")(lambda day: day)

    @agent.workflow("claim")
    async def claim(run: Run) -> str:
        return await run.call("rates", {"day": "monday"}, key="eu", **{option: "eu" if option == "unique" else 3600})

    await serve(agent)
    for headers in (first, BOB if first is ADA else ADA):
        run = await mesh.start("claim", id=f"eu:{headers['customer']}", headers=headers)
        await eventually(lambda run=run: is_parked(run))
    assert (await mesh.erase(header=ADA)).runs == 1
    await run_until_idle(mesh, pricing)
    assert await mesh.run("eu:bob").result(30) == "monday"


async def is_parked(run):
    return (await run.head()).state == "parked"


async def test_a_joined_run_keeps_its_messages_and_is_in_no_customers_inbox(mesh):
    agent = Agent("shop")

    @agent.capability("announce")
    async def announce(context: TaskContext) -> None:
        await context.mesh.publish("payouts", {})

    async def tell(mesh: Mesh = injected) -> None:
        await mesh.publish("payouts", {})

    @agent.workflow("approval")
    async def approval(run: Run) -> None:
        await run.ask("Release?")

    @agent.workflow("payout")
    async def payout(run: Run) -> None:
        await run.call("announce")
        await run.step(tell)
        await asyncio.gather(run.ask("Release?"), run.child("approval"), run.child("approval", {}, headers=BOB))

    for headers in (ADA, BOB):
        await mesh.start("payout", {}, id="monday", headers=headers)
    await mesh.publish("payouts", {}, headers=ADA)
    await run_until_idle(mesh, agent)
    for header, count in ((ADA, 0), (BOB, 1), ({"region": "eu"}, 3)):
        assert len(await mesh.inbox.questions(header=header)) == await mesh.inbox.count(header=header) == count
    assert sorted(len(question.headers) for question in await mesh.inbox.questions()) == [1, 1, 2]
    assert (await mesh.erase(header=ADA)).messages == 1
    assert await mesh.store.command("XLEN", mesh.keys.topic("payouts")) == 2


async def test_a_join_after_the_search_saves_the_work(mesh):
    await mesh.enqueue("unserved", {}, id="van", headers=ADA)
    erasure = Erasure(mesh.store, mesh.keys, Selection.of(ADA, None, None))
    items = await erasure.find()
    await mesh.enqueue_many("unserved", [{}], ids=["van"], headers=BOB)
    assert (await erasure.carry_out(items)).tasks == 0
    assert (await mesh.erase(tasks=["van"])).tasks == 1


@pytest.mark.parametrize("joined", [False, True])
async def test_votes_and_auctions_outside_runs(mesh, serve, joined):
    agent, asked, answer = Agent("shop"), asyncio.Event(), asyncio.Event()

    @agent.votes()
    async def vote(ballot: Ballot) -> str:
        asked.set()
        await answer.wait()
        return "yes"

    @agent.capability("order")
    async def order(context: TaskContext) -> None:
        await context.mesh.auction("unserved", {}, id="freight", bidders=[], fallback="queue")

    await serve(agent)
    voting = []
    for headers in (ADA, BOB)[: 1 + joined]:
        await mesh.call("order", {}, headers=headers, timeout=30)
        voting.append(asyncio.create_task(mesh.vote("Pay?", ["yes", "no"], id="claim", headers=headers, deadline=60)))
        await asked.wait()
    await eventually(lambda: not joined or mesh.store.command("HGET", mesh.keys.vote("claim"), "shared_by"))
    assert (await mesh.erase(header=ADA)).tasks == 2 - joined
    answer.set()
    if joined:
        assert [decision.winner for decision in await asyncio.gather(*voting)] == ["yes", "yes"]
        assert (await mesh.auctions.record("freight")).state == "queued"
    else:
        with pytest.raises(VoteNotFound):
            await voting[0]
        with pytest.raises(AuctionNotFound):
            await mesh.auctions.record("freight")
