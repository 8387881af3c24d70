"""Compensations start after the work of their block has ended, or after a bounded wait."""

import asyncio
import threading
from collections import defaultdict
from contextlib import suppress

import pytest

from streammesh import Agent, Reject, Run, idempotency_key
from streammesh.errors import MeshError, StepFailed
from streammesh.runs.replay import replay_every_prefix
from streammesh.testing import MeshClock, run_until_idle, working
from tests.runs.shapes import Shape
from tests.runs.world import World
from tests.support.eventually import eventually
from tests.support.library import reaches, waits_for, whats

sharded = pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)


async def in_group(*works):
    async with asyncio.TaskGroup() as group:
        for work in works:
            group.create_task(work)


def charge(run):
    return run.call("charge", order=run.id.partition("~")[0])


def reserve(run):
    return run.call("reserve", order=run.id.partition("~")[0])


async def after_backoff(run):
    await run.step(len, "first try")
    await run.sleep(0.2)
    await charge(run)


#: Each block fails while a charge is running.
BLOCKS = {
    "gather": lambda run: asyncio.gather(charge(run), reserve(run)),
    "backoff": lambda run: asyncio.gather(after_backoff(run), run.call("fail")),
    "gathered-child": lambda run: asyncio.gather(run.child("part", block="charge"), reserve(run)),
    "child": lambda run: in_group(run.child("part", block="charge"), reserve(run)),
    "grandchild": lambda run: in_group(run.child("part", block="delegate"), reserve(run)),
    "failed-gather": lambda run: run.child("part", block="gather"),
    "failed-group": lambda run: run.child("part", block="group"),
}
PARTS = {
    "charge": charge,
    "delegate": lambda run: run.child("part", block="charge"),
    "gather": BLOCKS["gather"],
    "group": lambda run: in_group(charge(run), reserve(run)),
    "signal": lambda run: run.signal("go"),
    "nap": lambda run: run.sleep(1),
}


class Shop:
    """A charge cannot be interrupted, and ends when the test allows it."""

    def __init__(self):
        self.ledger, self.may_end, self.in_stock = defaultdict(list), threading.Event(), False
        self.agent = agent = Agent("shop", gossip=False)

        @agent.capability("charge")
        def charge(order: str) -> None:
            self.ledger[order].append("charging")
            self.may_end.wait(60)
            self.ledger[order].append("charged")

        @agent.capability("reserve")
        async def reserve(order: str) -> None:
            await eventually(lambda: self.ledger[order])
            await fail()

        @agent.capability("fail")
        async def fail() -> None:
            if not self.in_stock:
                raise Reject("out of stock")

        @agent.capability("refund")
        async def refund(order: str) -> None:
            self.ledger[order].append("refunded")

        @agent.workflow("part")
        async def part(run: Run, block: str) -> None:
            await PARTS[block](run)

        @agent.workflow("buy")
        async def buy(run: Run) -> None:
            async with run.saga() as saga:
                saga.undo("refund", order=run.id)
                await BLOCKS[run.id](run)


async def is_waiting(mesh, run):
    """Whether the run or a descendant is parked in the bounded wait, and no run above it can continue."""
    head = await run.head()
    children = [mesh.run(target.split()[1]) for target in head.open.values() if target.startswith("child ")]
    if head.state != "parked":
        return False
    return await is_waiting(mesh, children[0]) if children else any(" timeout " in one for one in head.open.values())


@sharded
async def test_a_refund_follows_the_charge_of_a_sibling_or_a_child(mesh):
    shop = Shop()
    runs = [await mesh.start("buy", id=id) for id in BLOCKS]

    async def all_wait():
        for run in runs:
            # That child is not cancelled, so it only waits for its charge.
            waits = "timer" in await whats(run) if run.id == "gathered-child" else await is_waiting(mesh, run)
            if not (waits and shop.ledger[run.id]):
                return False
        return True

    async with working(mesh, shop.agent, replay_every_step=True):
        try:
            await eventually(all_wait)
        finally:
            shop.may_end.set()
        for run in runs:
            await reaches(run, "failed")
    assert shop.ledger == {id: ["charging", "charged", "refunded"] for id in BLOCKS}
    for run in runs:
        history = await run.history()
        assert "out of stock" in history[-1]["error"]
        assert not [record for record in history if record["what"] == "fired" and run.id != "backoff"]
        assert replay_every_prefix(shop.agent.workflows["buy"], history, id=run.id).ended == "failed"


@sharded
async def test_the_wait_for_a_paused_child_is_bounded_and_cancels_it_once(mesh, caplog):
    shop, clock = Shop(), await MeshClock.take(mesh)

    @shop.agent.workflow("order")
    async def order(run: Run) -> None:
        async with run.saga() as outer:
            outer.undo("refund", order="outer")
            async with run.saga() as inner:
                inner.undo("refund", order="inner")
                await run.child("part", block="signal", id="part")

    async with working(mesh, shop.agent, replay_every_step=True):
        run = await mesh.start("order")
        child = mesh.run(f"{run.id}:part")
        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.run(child.id)))
        await waits_for(child, "go")
        await child.pause()
        await run.cancel()
        await eventually(lambda: mesh.store.command("HEXISTS", mesh.keys.run(run.id), "open 0:timer.0"))
        assert not shop.ledger
        await clock.jump(seconds=301)
        await reaches(run, "cancelled")
        assert [*shop.ledger] == ["inner", "outer"]
        assert "stopped waiting for part.0 after 300 s" in caplog.text
        assert [record["what"] for record in await child.history()].count("cancel") == 1
        await child.terminate()


@sharded
async def test_a_saga_records_no_wait_for_detached_children_signals_questions_or_older_tasks(mesh):
    shop = Shop()

    @shop.agent.workflow("order")
    async def order(run: Run) -> None:
        older = asyncio.create_task(run.child("part", block="signal"))
        async with run.saga() as saga:
            saga.undo("refund", order="order")
            await run.start_child("part", block="signal", close="cancel")
            idle = asyncio.create_task(run.sleep(60))
            await asyncio.gather(run.signal("go"), run.ask("Sure?"), run.sleep(60), run.call("fail"))
        await asyncio.gather(older, idle)

    run = await mesh.start("order")
    await run_until_idle(mesh, shop.agent, timers=False)
    assert ((await run.head()).state, shop.ledger) == ("failed", {"order": ["refunded"]})
    assert "patched" not in await whats(run)


@sharded
@pytest.mark.parametrize("close", ["cancel", "terminate"])
async def test_a_fork_from_any_step_stops_its_own_child_and_does_not_wait_in_vain(mesh, close):
    shop = Shop()

    @shop.agent.workflow("order")
    async def order(run: Run) -> None:
        async with run.saga() as saga:
            saga.undo("refund", order=run.id)
            await in_group(run.child("part", block="signal", close=close), run.call("fail"))

    run = await mesh.start("order")
    await run_until_idle(mesh, shop.agent, timers=False)
    forks = [await run.fork(record["path"]) for record in await run.history() if "path" in record]
    await run_until_idle(mesh, shop.agent, timers=False, replay_every_step=True)
    assert shop.ledger == {one.id: ["refunded"] for one in (run, *forks)}


async def gathered(*works):
    await asyncio.gather(*works)


@sharded
@pytest.mark.parametrize("together", [gathered, in_group])
async def test_a_saga_without_compensations_can_be_retried_after_it_has_waited(mesh, together):
    shop, keys = Shop(), []

    @shop.agent.workflow("pack")
    async def pack(run: Run) -> None:
        await run.step(lambda: keys.append(idempotency_key()))
        await together(run.call("fail"), run.child("part", block="nap"))

    @shop.agent.workflow("order")
    async def order(run: Run) -> None:
        async with run.saga():
            await together(run.child("pack"), run.child("pack"), run.child("part", block="nap"))

    run = await mesh.start("order")
    await run_until_idle(mesh, shop.agent, replay_every_step=True)
    with pytest.raises(MeshError, match="out of stock"):
        await run.result(0)
    shop.in_stock = True
    assert await run.retry() == "ok"
    await run_until_idle(mesh, shop.agent, replay_every_step=True)
    assert (await run.result(0), len(keys)) == (None, 2)


async def book(run: Run) -> list:
    """Returns the log. Siblings of several lengths register their compensations late, one in an inner saga."""
    log = []

    async def undo(name):
        log.append(f"-{name}")
        await run.call("echo", v=name)

    async def leg(saga, name, calls):
        for number in range(calls):
            await run.call("echo", v=number)
        log.append(f"+{name}")
        saga.undo(undo, name)

    async def inner():
        async with run.saga() as saga:
            await asyncio.gather(leg(saga, "inner", 2), run.call("refuse"))

    with suppress(StepFailed):
        async with run.saga() as saga:
            await asyncio.gather(leg(saga, "a", 1), leg(saga, "b", 3), inner(), run.call("refuse"))
    return log


class PromptWorld(World):
    """Every task is answered before a timer fires."""

    def _next(self):
        timers = {path: self.open.pop(path) for path, (kind, _) in [*self.open.items()] if kind == "timer"}
        try:
            return super()._next()
        finally:
            self.open |= timers


@pytest.mark.parametrize("crash", [0, 0.3, 0.9])
def test_late_compensations_run_in_reverse_order_whatever_the_order_of_results_and_crashes(crash):
    for seed in range(30):
        state, log = PromptWorld(Shape("book", book), seed, crash=crash).run()
        outer = [entry for entry in log if "inner" not in entry]
        assert (state, outer[2:]) == ("succeeded", [f"-{entry[1:]}" for entry in reversed(outer[:2])])
        assert log.index("+inner") < log.index("-inner") < log.index(outer[2])
