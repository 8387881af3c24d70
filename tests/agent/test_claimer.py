"""Claiming in edge cases: fewer slots than shards, and a pause that arrives together with work."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run
from streammesh.agent.runs.run_activation import RunActivation
from tests.support.eventually import eventually
from tests.support.serving import at_work

#: With this lease, no heartbeat hands back a task that an agent has read and not started.
LONG_LEASE = 3600


@pytest.fixture(params=[1, 3])
async def mesh(request: pytest.FixtureRequest, url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=request.param) as mesh:
        yield mesh


@pytest.fixture
def _no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Blocking reads outlast the test, so a task that has to wait for the end of a read never runs."""
    monkeypatch.setattr("streammesh.agent.claiming.shard_reader.LONGEST_READ_S", 600)


@pytest.mark.usefixtures("_no_polling")
async def test_agent_with_one_slot_takes_tasks_from_all_shards_without_delay(mesh: Mesh) -> None:
    agent = Agent("one-armed", slots=1, lease=LONG_LEASE)
    at_once = []

    @agent.capability("step")
    async def step(n: int) -> int:
        at_once.append(agent.serving.parts.tasks.slots.running if agent.serving else 0)
        return n

    async with at_work(mesh, agent):
        for n in range(30):
            assert await mesh.call("step", {"n": n}, timeout=30) == n
        results = [result async for result in mesh.map("step", [{"n": n} for n in range(60)])]
    assert results == list(range(60))
    assert set(at_once) == {1}


async def test_slot_is_released_if_closing_a_run_activation_fails(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    agent = Agent("clumsy", slots=1)

    @agent.workflow("step")
    async def step(run: Run) -> int:
        return 1

    def fail(_: RunActivation) -> None:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr(RunActivation, "close", fail)
    async with at_work(mesh, agent):
        for _ in range(3):
            assert await (await mesh.start("step")).result(timeout=20) == 1
        assert agent.serving
        runs = agent.serving.parts.runs
        assert runs
        await eventually(lambda: runs.slots.running == 0)


@pytest.mark.usefixtures("_no_polling")
async def test_agent_without_a_free_slot_leaves_tasks_to_other_agents(mesh: Mesh) -> None:
    """With several shards the reads of the other ones are under way when the last slot is taken."""
    go_on = asyncio.Event()

    def make(name: str) -> Agent:
        agent = Agent(name, slots=1, lease=LONG_LEASE)

        @agent.capability("long")
        async def long() -> None:
            await go_on.wait()

        @agent.capability("short")
        async def short() -> str:
            return name

        return agent

    busy, free = make("busy"), make("free")
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as other:
        for round in range(3):
            go_on.clear()
            async with at_work(mesh, busy):
                await eventually(lambda: busy.serving and all(busy.serving.parts.tasks.settler.empty))
                long = await mesh.enqueue("long")
                await eventually(lambda: busy.serving and busy.serving.parts.tasks.settler.held)
                async with at_work(other, free):
                    tasks = [await mesh.enqueue("short", id=f"short-{round}-{n}") for n in range(12)]
                    assert {await task.result(30) for task in tasks} == {"free"}
                    go_on.set()
                    await long.result(30)


@pytest.mark.quick_heartbeats
async def test_agent_does_not_busy_poll_if_a_task_arrives_just_as_its_capability_is_paused(
    mesh: Mesh, url: str
) -> None:
    agent = Agent("patient")
    ran = []

    @agent.capability("rest")
    async def rest(n: int) -> None:
        ran.append(n)

    async with Redis.from_url(url, decode_responses=True) as redis:

        async def scripts() -> int:
            said = str((await redis.info("commandstats")).get("cmdstat_evalsha"))
            return int(re.findall(r"'calls': (\d+)", said)[0])

        async with at_work(mesh, agent):
            assert agent.serving
            await eventually(lambda: agent.serving and all(agent.serving.parts.tasks.settler.empty))
            stream = mesh.keys.tasks("rest")
            # All in one transaction: the agent's read is still blocked on the stream when the entry comes.
            async with redis.pipeline(transaction=True) as together:
                together.hset(mesh.keys.cap("rest"), "paused", "test")
                together.xadd(mesh.keys.control, {"type": "pause", "capability": "rest"})
                together.xadd(stream, {"payload": '{"n": 1}'})
                await together.execute()
            before, sweeps = await scripts(), agent.serving.parts.counters.sweeps
            await eventually(lambda: agent.serving and agent.serving.parts.counters.sweeps > sweeps + 8)
            assert await scripts() - before < 150 * mesh.keys.shards
            begun = len(ran)
            await mesh.resume("rest")
            await eventually(lambda: ran == [1])
            await eventually(lambda: _length(redis, stream, 0))
            assert begun <= 1


async def _length(redis: Redis, stream: str, expected: int) -> bool:
    return int(await redis.xlen(stream)) == expected
