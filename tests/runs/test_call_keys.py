"""A key never stands for two different calls, and a call keeps its key whatever its position."""

import random
from collections import Counter
from dataclasses import dataclass

import pytest

from streammesh import Agent, idempotency_key
from streammesh.testing import run_until_idle, working
from tests.support.backups import back_up
from tests.support.eventually import eventually
from tests.support.seeds import SEED

WAYS = ("task", "concurrent", "child", "named", "detached")


def shop(plan, used, failing):
    """The run makes the calls in ``plan``. Each use of a key is added to ``used``, and those in ``failing`` fail."""
    agent = Agent("shop", gossip=False)

    @agent.capability("charge")
    async def charge(what: str) -> None:
        used.append((what, idempotency_key()))
        if what in failing:
            raise OSError("declined")

    @agent.workflow("invoice")
    async def invoice(run, what: str):
        await run.step(charge, f"{what} step")
        await run.call(charge, what)

    @agent.workflow("month")
    async def month(run, months: int = 1):
        for way, item in await run.step(lambda: plan):
            what = f"{way} {item}"
            if way == "task":
                await run.call(charge, what)
            elif way == "concurrent":
                await run.map(charge, [{"what": what}])
            elif way == "auction":
                await run.auction("charge", what=what)
            else:
                id = f"{months}-{item}" if way == "named" else None
                await run.child("invoice", what=what, id=id, wait=way != "detached")
        if months > 1:
            run.continue_as_new(months=months - 1)

    return agent


@pytest.mark.parametrize("case", range(3))
async def test_a_run_that_starts_again_with_another_list_gives_each_call_its_own_keys(mesh, url, case):
    chance, histories = random.Random(f"{SEED} {case}"), []
    handle = await mesh.start("month", id="may")
    restore = back_up(url)
    for _ in range(3):
        restore()
        plan, used = [(chance.choice(WAYS), chance.randrange(2)) for _ in range(12)], []
        failing = {f"{way} {item}" for way, item in chance.sample(plan, 2) if way != "detached"}
        await run_until_idle(mesh, shop(plan, used, failing), replay_every_step=chance.random() < 0.5)
        if failing:
            await handle.retry()
            await run_until_idle(mesh, shop(plan, used, ()))
        await handle.result(0)
        keys = {what: {key for other, key in used if other == what} for what, _ in used}
        for (way, item), count in Counter(plan).items():
            assert len(keys[f"{way} {item}"]) == (1 if way == "named" else count)
        histories.append(keys)
    uses = {(what, key) for keys in histories for what in keys for key in keys[what]}
    assert len(uses) == len({key for _, key in uses})
    for what, count in Counter(what for what, _ in uses).items():
        assert count == max(len(keys.get(what, ())) for keys in histories), what


async def test_an_auctioned_task_keeps_its_key_at_another_position_and_in_a_retry(mesh, url):
    async def has_failed():
        return (await handle.head()).state == "failed"

    handle, used = await mesh.start("month"), []
    restore = back_up(url)
    async with working(mesh, shop([("auction", 1), ("auction", 2)], used, ())):
        await handle.result(60)
    restore()
    async with working(mesh, shop([("auction", 2)], used, failing := {"auction 2"})):
        await eventually(has_failed)
        failing.clear()
        await handle.retry()
        await handle.result(60)
    first, *second = (key for _, key in used)
    assert second == [second[0]] * 3
    assert first != second[0]


async def test_the_next_generation_gets_new_keys_for_equal_calls(mesh):
    await mesh.start("month", months=2)
    await run_until_idle(mesh, shop([("task", 1), ("child", 1)], used := [], ()))
    assert len({key for _, key in used}) == 6


@dataclass
class Charge:
    cents: int
    kind: str = "charge"


@dataclass
class Refund:
    cents: int
    kind: str = "refund"


async def test_calls_that_differ_only_in_a_default_have_different_keys(mesh, url):
    handle, keys = await mesh.start("move"), set()
    restore = back_up(url)
    for kind in (Charge, Refund):
        agent = Agent("bank")
        agent.capability("post")(lambda entry: idempotency_key())

        @agent.workflow("move")
        async def move(run):
            return await run.call("post", entry=kind(5))  # noqa: B023

        restore()
        await run_until_idle(mesh, agent)
        keys.add(await handle.result(0))
    assert len(keys) == 2


async def test_the_ids_of_calls_never_change(mesh):
    await mesh.journal.start("month", {}, id="may", pairs={"cause": "row 1"})
    await run_until_idle(mesh, shop([("task", 1), ("task", 1), ("child", 1)], [], ()))
    ids = [record.get("task") or record["run"] for record in await mesh.run("may").history() if "retry" in record]
    assert [*ids, (await mesh.run(ids[-1]).history())[0]["life"]] == [
        "may~dwxjbc8xt/charge.6ef8742baad4",
        "may~dwxjbc8xt/charge.43e1c6afe945",
        "may~dwxjbc8xt/invoice.2e2006538784",
        "m2dzntbt7",
    ]


async def test_a_name_that_fitted_below_an_unnamed_child_in_0_5_still_fits(mesh):
    agent = Agent("shop")

    @agent.workflow("nest")
    async def nest(run, depth: int):
        name = "x" * (128 - len("top~12345678/nest.0:")) if depth == 1 else None
        return await run.child("nest", depth=depth - 1, id=name) if depth else "reached"

    handle = await mesh.start("nest", id="top", depth=2)
    await run_until_idle(mesh, agent)
    assert await handle.result(0) == "reached"


@pytest.mark.parametrize("source", ["direct", "row", "call", "unique call"])
async def test_a_failure_task_keeps_its_key_after_lost_writes_but_not_after_a_retry(mesh, url, source):
    keys = []

    async def work(attempts=1):
        agent = Agent("payouts")
        agent.capability("credit")(lambda: keys.append(idempotency_key()))

        @agent.capability("pay", on_failure="credit", retries=attempts - 1)
        async def pay():
            raise OSError("the account is closed")

        @agent.workflow("payout")
        async def payout(run):
            await run.call("pay", **({"unique": "one"} if source == "unique call" else {}))

        if source == "row":
            await mesh.queue.enqueue("pay", {}, id="payout", origin="row")
        await run_until_idle(mesh, agent)

    if source != "row":
        await (mesh.enqueue("pay", id="payout") if source == "direct" else mesh.start("payout", id="payout"))
    restore = back_up(url)
    await work()
    restore()
    await work(attempts=2)
    for _ in range(2):
        await (mesh.run("payout").retry() if "call" in source else mesh.queue.retry(["payout"]))
        await work()
    assert (keys[0], len(keys), len({*keys})) == (keys[1], 4, 3)
