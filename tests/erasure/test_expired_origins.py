"""An erasure of shared work's first caller spares the follow-up work, also after the records between have expired."""

import asyncio
import itertools

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, Unique, injected
from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.testing import run_until_idle

pytestmark = [
    pytest.mark.parametrize("mesh", [1, 4], ids=["one-shard", "four-shards"], indirect=True),
    pytest.mark.leaves_work,
]
ADA, BOB = {"customer": "ada"}, {"customer": "bob"}
#: Each chain is the kinds of the work between an order and the task that stays open.
CHAINS = [chain for length in (1, 2) for chain in itertools.product(("task", "run"), repeat=length)]


def shop() -> Agent:
    agent = Agent("shop")

    async def go_on(name: str, chain: list, mesh: Mesh = injected) -> None:
        if not chain:
            await mesh.enqueue("unserved", id=name)
        else:
            start = mesh.enqueue if chain[0] == "task" else mesh.start
            await start(chain[0], {"name": name, "chain": chain[1:]}, id=f"{name}-{len(chain)}")

    @agent.capability("task")
    async def task(context: TaskContext, name: str, chain: list) -> None:
        await go_on(name, chain, context.mesh)

    @agent.workflow("run")
    async def workflow(run: Run, name: str, chain: list) -> None:
        await run.step(go_on, name, chain)

    return agent


async def order(mesh, name, chain, *customers):
    for headers in customers:
        await mesh.enqueue("task", {"name": name, "chain": chain}, headers=headers)
        await run_until_idle(mesh, shop(), timers=False)


async def expire(mesh, *ids):
    for id in ids:
        await mesh.store.command("DEL", mesh.keys.task(id), mesh.keys.run(id), mesh.keys.journal(id))


async def waiting(mesh):
    return {task.id for task in await mesh.tasks(capability="unserved")}


@pytest.mark.costly
async def test_the_end_of_a_shared_chain_stays_and_a_traced_one_is_erased(mesh):
    shared = set()
    for n, chain in enumerate(CHAINS):
        await order(mesh, f"own{n}", chain, ADA)
        for expired in range(1, len(chain) + 1):
            shared.add(name := f"shared{n}x{expired}")
            await order(mesh, name, chain, ADA, BOB)
            await expire(mesh, *(f"{name}-{len(chain) - step}" for step in range(expired)))
    await order(mesh, "reminder", [], ADA)
    await expire(mesh, *[task.id for task in await mesh.tasks(capability="task") if "-" not in task.id])
    for _ in range(2):
        (warning,) = (await mesh.erase(header=ADA)).warnings
        assert "whose record has expired" in warning
        assert await waiting(mesh) == shared


async def test_a_task_that_two_runs_have_shared(mesh):
    agent = shop()

    @agent.workflow("claim")
    async def claim(run: Run) -> None:
        await run.call("task", {"name": "payout", "chain": []}, unique=Unique("eu", within=3600))
        await asyncio.gather(run.collect("verdict", {}, roles=["judge"]), run.child("part"))

    @agent.workflow("part")
    async def part(run: Run) -> None:
        await run.auction("unserved", {}, bidders=[], fallback="queue")

    for headers in (ADA, BOB):
        await mesh.start("claim", id=f"eu:{headers['customer']}", headers=headers)
        await run_until_idle(mesh, agent, timers=False)
    await expire(mesh, *[task.id for task in await mesh.tasks(capability="task")])
    (warning,) = (await mesh.erase(header=ADA)).warnings
    assert warning.startswith("task payout and")
    assert [task.id for task in await mesh.tasks(header=ADA)] == ["payout"]


async def test_a_task_that_two_clients_have_shared(mesh):
    for headers in (ADA, BOB):
        await mesh.enqueue("task", {"name": "payout", "chain": []}, id="monday", headers=headers)
    await run_until_idle(mesh, shop(), timers=False)
    await expire(mesh, "monday")
    assert (await mesh.erase(header=ADA)).warnings[0].startswith("task payout and")
    assert await waiting(mesh) == {"payout"}


async def test_a_dead_letter_that_has_outlived_its_record(mesh):
    broken = Agent("broken")
    broken.capability("unserved", retries=0)(lambda: 1 / 0)
    await order(mesh, "payout", ["task"], ADA, BOB)
    await order(mesh, "own", [], ADA)
    await run_until_idle(mesh, broken)
    await expire(mesh, "payout", "payout-1")
    assert (await mesh.erase(header=ADA)).warnings[0].startswith("letter payout and")
    assert [letter.id async for letter in mesh.dead.letters("unserved")] == ["payout"]


async def test_the_dead_letter_of_a_shared_task_that_has_outlived_its_record(mesh):
    broken = Agent("broken")
    broken.capability("unserved", retries=0)(lambda: 1 / 0)
    for headers in (ADA, BOB):
        await mesh.enqueue("unserved", {}, id="monday", headers=headers)
    await run_until_idle(mesh, broken)
    await expire(mesh, "monday")
    assert (await mesh.erase(header=ADA)).warnings[0].startswith("letter monday and")
    (letter,) = [letter async for letter in mesh.dead.letters("unserved")]
    await mesh.dead.replay(letter)
    assert (await mesh.erase(header=ADA)).warnings[0].startswith("task monday and")


async def test_a_debounced_task_has_the_value_of_its_last_caller(mesh):
    for headers in (BOB, {"customer": "eve"}, ADA):
        task = await mesh.enqueue("task", {"name": "digest", "chain": []}, debounce=60, key="all", headers=headers)
    await run_until_idle(mesh, shop())
    await expire(mesh, task.id)
    await mesh.erase(header=ADA)
    assert await waiting(mesh) == {"digest"}


async def test_a_customer_who_shared_nothing_loses_all_follow_up_work(mesh):
    await order(mesh, "shared", ["task"], ADA, BOB)
    await order(mesh, "own", ["task", "run"], BOB)
    await expire(mesh, "own-1", "own-2")
    assert (await mesh.erase(header=BOB)).warnings == ()
    assert await waiting(mesh) == {"shared"}


async def test_a_value_is_forgotten_with_its_last_record(mesh, mesh_clock):
    async def remembered_after_an_hour():
        await mesh_clock.jump(hours=2)
        for shard in [*range(mesh.keys.shards)] * 2:
            await sweep_indexes(mesh.store, mesh.keys, shard, interval=0)
        return await mesh.store.command("KEYS", "*started:~joined:headers")

    await order(mesh, "payout", ["task"], ADA, BOB)
    await expire(mesh, *[task.id for task in await mesh.tasks(capability="task")])
    assert await remembered_after_an_hour()
    await mesh.erase(tasks=["payout"])
    assert not await remembered_after_an_hour()


@pytest.mark.parametrize("writer", ["task", "run"])
async def test_a_message_of_shared_work_stays_until_every_group_has_read_it(mesh, writer):
    agent = Agent("shop")

    async def announce(name: str, mesh: Mesh = injected) -> None:
        await mesh.publish("payouts", {"name": name})

    @agent.capability("task")
    async def task(context: TaskContext, name: str) -> None:
        await announce(name, context.mesh)

    @agent.workflow("run")
    async def workflow(run: Run, name: str) -> None:
        await run.step(announce, name)

    for group in ("bank", "books"):
        await mesh.topics.declare("payouts", group)
    for name, headers in (("monday", ADA), ("monday", BOB), ("own", ADA)):
        await (mesh.enqueue if writer == "task" else mesh.start)(writer, {"name": name}, id=name, headers=headers)
    await run_until_idle(mesh, agent)
    await mesh.publish("payouts", {"name": "client"}, headers=ADA)
    await expire(mesh, "monday")
    assert (await mesh.erase(header=ADA, dry_run=True)).messages == 2
    assert (await mesh.erase(header=ADA)).messages == 2
    for group in ("bank", "books"):
        async with mesh.subscribe("payouts", group=group) as messages:
            message = await anext(messages)
            assert message.payload == {"name": "monday"}
            erased = await mesh.erase(header=ADA)
            assert erased.messages == 0
            assert [f"payouts {message.entry}" in warning for warning in erased.warnings] == [True]
    erased = await mesh.erase(header=ADA)
    assert (erased.messages, erased.warnings) == (1, ())
