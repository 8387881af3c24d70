"""Limits through the public API: declared by one agent, enforced by all agents, and changed by an operator."""

from __future__ import annotations

import asyncio
import re
import time
from uuid import UUID

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, Throttled
from streammesh.errors import ConfigError, InvalidName, RunFailed, TaskDead
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.limit_explain import explain_line
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.inspection.task_listing import TaskListing
from streammesh.limits.limit import Limit
from streammesh.tasks.record import TaskState
from tests.support.eventually import eventually
from tests.support.serving import at_work

pytestmark = pytest.mark.anyio


async def test_two_agents_share_one_concurrency_limit(mesh: Mesh) -> None:
    at_once: list[int] = []
    running = 0

    def make(name: str) -> Agent:
        agent = Agent(name, slots=8)
        agent.limit("api", concurrency=3)

        @agent.capability("ask", limits=["api"])
        async def ask(n: int) -> int:
            nonlocal running
            running += 1
            at_once.append(running)
            await asyncio.sleep(0.005)
            running -= 1
            return n

        return agent

    async with at_work(mesh, make("ann"), make("bob")):
        async with asyncio.timeout(20):
            found = [n async for n in mesh.map("ask", [{"n": n} for n in range(60)], key="acme", cost=2)]
    assert found == list(range(60))
    assert max(at_once) == 3
    state = await mesh.limits.get("api")
    assert state is not None
    assert (state.concurrency, state.capabilities, state.holders, state.waiting) == (3, ("ask",), (), 0)
    (seen,) = (await mesh.status.overview()).capabilities
    assert (seen.entered, seen.left) == (60, 60), "entries that only wake agents are no tasks"


async def test_rate_limit_delays_tasks_and_starts_them_on_time(mesh: Mesh) -> None:
    agent = Agent("ann")
    agent.limit("api", rate=(20, 1), burst=5)
    starts: list[float] = []

    @agent.capability("ask", limits=["api"])
    async def ask(n: int) -> None:
        starts.append(time.monotonic())

    async with at_work(mesh, agent), asyncio.timeout(30):
        await mesh.results(await mesh.enqueue_many("ask", [{"n": n} for n in range(25)]))
    # The first 5 at once, then one in 50 ms.
    assert 0.9 < starts[-1] - starts[0] < 8


async def test_raising_throttled_delays_only_tasks_with_the_same_limit_key(mesh: Mesh) -> None:
    agent = Agent("ann")
    agent.limit("host", concurrency=1, each="key")
    tries: list[tuple[str, float]] = []

    @agent.capability("fetch", limits=["host"])
    async def fetch(host: str) -> str:
        tries.append((host, time.monotonic()))
        if [one for one, _ in tries].count("bad") == 1 and host == "bad":
            raise Throttled("host", after=0.5)
        return host

    async with at_work(mesh, agent), asyncio.timeout(20):
        bad = [await mesh.enqueue("fetch", host="bad", key="bad") for _ in range(2)]
        good = await mesh.enqueue("fetch", host="good", key="good")
        assert await good.result() == "good"
        assert await mesh.results(bad) == ["bad", "bad"]
        assert (await bad[0].record()).fields.get("failures") is None
    times = [at for host, at in tries if host == "bad"]
    assert times[1] - times[0] >= 0.45


async def test_token_usage_reported_with_ctx_spend_is_charged_to_the_rate_limit(mesh: Mesh) -> None:
    agent = Agent("ann")
    agent.limit("tokens", rate=(1000, 1), burst=100)

    @agent.capability("ask", limits=["tokens"])
    async def ask(used: int, ctx: TaskContext) -> None:
        ctx.spend("tokens", used / 2)
        ctx.spend("tokens", used / 2)

    async with at_work(mesh, agent), asyncio.timeout(20):
        began = time.monotonic()
        first = await mesh.enqueue("ask", used=1100, cost=100)
        await first.result()
        assert (await first.record()).fields["spent tokens"] == "1 1100"
        await mesh.call("ask", used=0, cost=100)
        # It has to wait for 1,000 tokens more than it had asked for.
        assert time.monotonic() - began > 1.0


async def test_operator_can_skip_a_dead_task_to_unblock_later_tasks_with_the_same_ordering_key(mesh: Mesh) -> None:
    agent, begun = Agent("ann"), []
    agent.limit("chat", each="key", strict=True, on_dead="stop")

    @agent.capability("say", limits=["chat"])
    async def say(n: int) -> None:
        begun.append(n)
        if n == 0:
            raise ValueError("bad word")

    async with at_work(mesh, agent), asyncio.timeout(20):
        tasks = [await mesh.enqueue("say", n=n, key="ada", id=f"t{n}") for n in range(2)]
        with pytest.raises(TaskDead):
            await tasks[0].result()
        cause = await TaskExplainer(mesh.store, mesh.keys).explain("t1")
        assert "t0 is dead and blocks its key: streammesh task retry t0, or streammesh limits skip" in cause.text
        found = [one for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "limit"]
        assert [one.cure for one in found] == ["streammesh task retry t0, or streammesh limits skip chat ada"]
        assert begun == [0]
        assert await mesh.limits.skip("chat", "ada") == ("t0",)
        await tasks[1].result()
        assert begun == [0, 1]


async def test_doctor_reports_a_long_running_task_that_blocks_others_on_a_concurrency_limit(mesh: Mesh) -> None:
    agent, begun, go_on = Agent("ann"), asyncio.Event(), asyncio.Event()
    agent.limit("ledger", concurrency=1)

    @agent.capability("book", limits=["ledger"])
    async def book() -> None:
        begun.set()
        await go_on.wait()

    async def told() -> list[tuple[str, str]]:
        found = await examine_mesh(mesh.store, mesh.keys)
        return [(one.text.partition(" for ")[0], one.cure) for one in found if one.subject == "limit"]

    async with at_work(mesh, agent), asyncio.timeout(20):
        first = await mesh.enqueue("book", id="t0")
        await begun.wait()
        second = await mesh.enqueue("book", id="t1")
        ((text, cure),) = await told()
        assert text == "ledger has reached its concurrency, and 1 task waits; t0 has held a slot"
        assert "streammesh limits show ledger" in cure
        go_on.set()
        await mesh.results([first, second])


async def test_doctor_suggests_fair_scheduling_if_the_backlog_of_one_limit_key_starves_other_keys(mesh: Mesh) -> None:
    agent, go_on = Agent("ann"), asyncio.Event()
    agent.limit("api", concurrency=1)

    @agent.capability("ask", limits=["api"])
    async def ask() -> None:
        await go_on.wait()

    async with at_work(mesh, agent), asyncio.timeout(30):
        tasks = await mesh.enqueue_many("ask", [{}] * 102, key="acme")
        tasks += await mesh.enqueue_many("ask", [{}], key="bob")
        found = [one for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "starving keys"]
        assert [one.cure for one in found] == ["declare the capability with fair=True, so that keys take turns"]
        assert re.search(r"10\d tasks of key acme wait for ask, ahead of the tasks of other keys \(1\)", found[0].text)
        go_on.set()
        await mesh.results(tasks)


async def test_workflow_can_set_a_limit_key_on_its_steps(mesh: Mesh) -> None:
    agent = Agent("ann")
    agent.limit("order", each="key", strict=True)

    @agent.capability("say", limits=["order"])
    async def say(n: int) -> int:
        return n

    @agent.workflow("chat")
    async def chat(run: Run) -> list[int]:
        first = [await run.call("say", n=n, key="ada") for n in range(2)]
        return first + await run.map("say", [{"n": 3}, {"n": 4}])

    @agent.workflow("whisper")
    async def whisper(run: Run) -> int:
        return int(await run.call("say", n=1, to="ann"))

    async with at_work(mesh, agent), asyncio.timeout(20):
        assert await (await mesh.start("chat")).result() == [0, 1, 3, 4]
        with pytest.raises(RunFailed, match="remove to="):
            await (await mesh.start("whisper")).result()


async def test_operator_override_applies_until_it_is_reset(mesh: Mesh) -> None:
    agent = Agent("ann")
    agent.limit("api", concurrency=2)
    go_on = asyncio.Event()
    begun: list[int] = []

    @agent.capability("ask", limits=["api"])
    async def ask(n: int) -> None:
        begun.append(n)
        await go_on.wait()

    async with at_work(mesh, agent), asyncio.timeout(30):
        tasks = await mesh.enqueue_many("ask", [{"n": n} for n in range(8)])
        await eventually(lambda: len(begun) == 2)
        await mesh.limits.set("api", concurrency=5, by="ada")
        await eventually(lambda: len(begun) == 5)
        state = await mesh.limits.get("api")
        assert state is not None
        assert (state.concurrency, state.by, state.waiting, len(state.holders)) == (5, "ada", 3, 5)
        assert {one.capability: one.waiting for one in await mesh.status.capabilities()} == {"ask": 3}
        listed = await TaskListing(mesh.store, mesh.keys).tasks({TaskState.QUEUED})
        assert {one.payload["n"] for one in [await mesh.queue.record(one.id) for one in listed.records]} == {5, 6, 7}
        cause = await TaskExplainer(mesh.store, mesh.keys).explain(listed.records[0].id)
        assert cause.word == "limited"
        assert re.search(
            r"waits for limit api: 5 of 5 in use \(oldest \S+ on ann.1 for .*\), \d tasks? ahead", cause.text
        )
        await mesh.limits.set("api", concurrency=0, by="ada")
        found = [one for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "limit"]
        assert [one.verdict for one in found] == ["fault"]
        await mesh.limits.reset("api")
        go_on.set()
        await mesh.results(tasks)


async def test_invalid_limit_declarations_raise_with_a_fix(mesh: Mesh) -> None:
    agent = Agent("ann")
    with pytest.raises(ConfigError, match="limits nothing; pass concurrency=20"):
        agent.limit("api")
    with pytest.raises(ConfigError, match="add each='key'"):
        agent.limit("api", strict=True)
    with pytest.raises(ConfigError, match=r"expected \(count, seconds\)"):
        agent.limit("api", rate=500)  # type: ignore[arg-type]

    @agent.capability("ask", limits=["api"])
    async def ask() -> None: ...

    with pytest.raises(ConfigError, match=r"call agent\.limit\('api'"):
        await agent.serve(mesh)
    agent.limit("api", concurrency=1)
    with pytest.raises(InvalidName, match="without spaces"):
        await mesh.enqueue("ask", key="two words")
    async with at_work(mesh, agent):
        with pytest.raises(ConfigError, match="omit to="):
            await mesh.enqueue("ask", to="ann")
        with pytest.raises(ConfigError, match=r"there is no limit 'apy' \(existing limits: api"):
            await mesh.limits.set("apy", concurrency=1)
        with pytest.raises(ConfigError, match="fair=True"):
            await mesh.limits.weigh("ask", "acme", 2)


async def test_integers_and_uuids_are_accepted_as_limit_keys(mesh: Mesh) -> None:
    agent, tenant = Agent("ann"), UUID(int=7)

    @agent.capability("whose", fair=True)
    async def whose(ctx: TaskContext) -> str:
        return ctx.key

    @agent.workflow("ask")
    async def ask(run: Run) -> list[str]:
        return [await run.call("whose", key=0), await run.call("whose", key=tenant)]

    first = await mesh.enqueue("whose", key=42, debounce=60)
    assert (await mesh.enqueue("whose", key="42", debounce=60)).id == first.id
    async with at_work(mesh, agent):
        assert await mesh.call("whose", key=-42) == "-42"
        assert await (await mesh.start("ask")).result(timeout=20) == ["0", str(tenant)]
        await mesh.limits.weigh("whose", tenant, 2)
    for bad in (True, 4.2, 10**200):
        with pytest.raises(InvalidName):
            await mesh.enqueue("whose", key=bad)


async def test_raising_a_per_key_limit_unblocks_the_waiting_tasks_of_every_key(mesh: Mesh) -> None:
    await mesh.limits.declare([Limit.make("tenant", concurrency=1, each="key")], {"sync": "line tenant"})
    await asyncio.gather(*(mesh.enqueue("sync", key=n) for n in range(600)))
    turns = mesh.keys.turns("sync")
    await mesh.store.command("ZADD", turns, *(word for n in range(600) for word in ("inf", n)))
    await mesh.limits.set("tenant", concurrency=2)
    assert await mesh.store.command("ZCOUNT", turns, "inf", "inf") == 0


async def test_low_priority_tasks_do_not_starve_under_a_limit(mesh: Mesh) -> None:
    agent, started = Agent("ann"), []
    agent.limit("smtp", concurrency=1)

    @agent.capability("send", limits=["smtp"])
    async def send(lane: str) -> None:
        started.append(lane)

    for lane in ("low", "normal", "high"):
        await mesh.enqueue_many("send", [{"lane": lane}] * 60, priority=lane)
    async with at_work(mesh, agent):
        await eventually(lambda: len(started) >= 60)
    assert 3 <= started[:60].count("low") < started[:60].count("high")


async def test_explain_names_the_throttled_limit_or_earlier_debounced_task_that_blocks_a_task(mesh: Mesh) -> None:
    await mesh.limits.declare([Limit.make("api", rate=(10, 1))], {"ask": "line api"})
    await mesh.limits.close("api", 60)
    first = await mesh.enqueue("ask", debounce=0.001)
    await eventually(lambda: _fire_and_read(mesh, first.id, "place"))
    second = await mesh.enqueue("ask", debounce=0.001)
    assert "api (throttled by a task)" in await explain_line(mesh.store, mesh.keys, await first.record(), 0)

    async def names_the_first() -> bool:
        return f"waits for task {first.id}" in str(await TaskExplainer(mesh.store, mesh.keys).explain(second.id))

    await eventually(names_the_first)


async def _fire_and_read(mesh: Mesh, id: str, field: str) -> object:
    await mesh.timers.fire()
    return await mesh.store.command("HGET", mesh.keys.task(id), field)
