"""Each accepted topic message starts its task, and a removed subscription holds no memory after a week."""

import asyncio

import pytest

from streammesh import Agent, TaskContext
from streammesh.errors import TaskDead
from streammesh.inspection.doctor import mesh_checks
from streammesh.messaging import topics
from streammesh.testing import MeshClock, working
from tests.support.eventually import eventually

KEPT, COUNT = 100, 700


@pytest.fixture(autouse=True)
def _short_topics(monkeypatch):
    monkeypatch.setattr(topics, "TOPIC_LENGTH", KEPT)
    monkeypatch.setattr(mesh_checks, "TOPIC_LAG", KEPT)


def indexer(indexed, name="index"):
    agent = Agent("indexer")

    @agent.topic("files")
    @agent.capability(name)
    async def index(number: int):
        indexed.append(number)

    @agent.capability("scan")
    async def scan(ctx: TaskContext, count: int):
        for number in range(count):
            await ctx.mesh.publish("files", {"number": number})
        await ctx.mesh.broadcast("scanned")

    return agent


async def publish(mesh):
    await asyncio.gather(*(mesh.publish("files", {"number": number}) for number in range(COUNT)))
    return await length(mesh)


async def length(mesh):
    return await mesh.store.command("XLEN", mesh.keys.topic("files"))


async def test_a_backlog_waits_for_a_pool_at_zero_and_is_trimmed_once_it_is_read(mesh):
    async with working(mesh, indexer(indexed := [])):
        pass
    await publish(mesh)
    findings = await mesh_checks.examine_mesh(mesh.store, mesh.keys)
    assert any(f"{COUNT} messages wait in topic files" in finding.text for finding in findings)
    # Agents that are restarted again and again take messages without starting their tasks.
    for restart in range(4):
        await mesh.topics.take("files", "index", f"member-{restart}", COUNT, 60, [])
        await mesh.topics.leave("files", "index", f"member-{restart}")
    await mesh.topics.trim()

    async def trimmed():
        await mesh.topics.trim()
        return await length(mesh) <= 2 * KEPT and len(indexed) >= COUNT

    async with working(mesh, indexer(indexed)):
        await eventually(trimmed)
    assert sorted(indexed) == list(range(COUNT))


async def test_doctor_reports_the_lag_of_a_group_with_members(mesh):
    await mesh.topics.declare("files", "index")
    await publish(mesh)
    await mesh.topics.take("files", "index", "slow", 1, 60, [])
    assert any("lags behind" in finding.text for finding in await mesh_checks.examine_mesh(mesh.store, mesh.keys))


@pytest.mark.parametrize("how", ["destroyed", "abandoned", "abandoned and published to"])
async def test_a_removed_subscription_releases_its_backlog(mesh, how):
    await mesh.topics.declare("files", "index")
    assert await publish(mesh) == COUNT
    if how == "destroyed":
        await mesh.store.command("XGROUP", "DESTROY", mesh.keys.topic("files"), "index")
    else:
        await (await MeshClock.take(mesh)).jump(days=8)
    await (mesh.publish("files") if "published" in how else mesh.topics.trim())
    assert await length(mesh) <= 2 * KEPT
    assert await mesh.store.command("EXISTS", mesh.keys.declared_topics) == 0


@pytest.mark.costly
async def test_publishing_has_the_budget_of_tasks_and_each_message_starts_all_its_tasks(mesh):
    mesh.boundaries.tasks = 260
    async with working(mesh, indexer(indexed := []), indexer(indexed, "archive")):
        await mesh.call("scan", count=260)
        await eventually(lambda: len(indexed) == 520)
        with pytest.raises(TaskDead, match=r"raise mesh\.boundaries\.tasks"):
            await mesh.call("scan", count=261)
