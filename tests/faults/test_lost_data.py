"""Redis loses all data while agents are running, through a flush or a restart without persistence."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh
from streammesh.testing import working
from tests.support.eventually import eventually


@pytest.mark.parametrize("shards", [1, 3])
async def test_agent_restores_schedules_limits_and_shard_count_after_a_flush(
    url: str, namespace: str, shards: int
) -> None:
    agent, running, most = Agent("library"), 0, 0
    agent.limit("one", concurrency=1)

    @agent.every(hours=1)
    @agent.capability("film", limits=["one"])
    async def film() -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.02)
        running -= 1

    async with Mesh.connect(url, namespace=namespace, shards=shards) as mesh, working(mesh, agent):
        names = [one.name for one in await mesh.schedules.all()]
        assert names
        await mesh.store.command("FLUSHDB")
        # As each agent does now and then.
        await mesh.store.check_rights(mesh.keys.prefix())
        assert agent.serving is not None
        agent.serving.parts.beat_now.set()
        await eventually(lambda: _known(mesh, names))
        async with Mesh.connect(url, namespace=namespace) as other:
            assert other.keys.shards == shards
            tasks = [await other.enqueue("film") for _ in range(4)]
            for task in tasks:
                await task.result(timeout=30)
        assert most == 1


async def test_reregistered_agent_does_not_restore_a_removed_schedule(url: str, namespace: str) -> None:
    agent = Agent("library")

    @agent.every(hours=1)
    @agent.capability("film")
    async def film() -> None: ...

    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        (schedule,) = await mesh.schedules.all()
        await mesh.schedules.remove(schedule.name, "somebody")
        assert agent.serving is not None
        parts = agent.serving.parts
        await mesh.store.command("DEL", mesh.keys.agent(parts.id))
        parts.beat_now.set()
        await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.agent(parts.id)))
        # By then it would have declared the schedule.
        await agent.announce("later", film)
        assert await mesh.schedules.all() == []


async def _known(mesh: Mesh, names: list[str]) -> bool:
    return [one.name for one in await mesh.schedules.all()] == names and await mesh.limits.all() != []
