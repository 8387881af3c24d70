"""Agents declare `retention=` to every shard, so that it applies to tasks that never reach their handler."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio

DAY = 86400


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=4) as mesh:
        yield mesh


def exporter(retention: float | None) -> Agent:
    agent = Agent("exporter")
    agent.limit("api", concurrency=1)

    @agent.capability("export", retention=retention, limits=["api"])
    async def export() -> None: ...

    @agent.batch("index", retention=retention)
    async def index(items: list[dict[str, int]]) -> list[None]:
        return [None] * len(items)

    @agent.workflow("report")
    async def report(run: Run) -> None:
        await run.call("export")

    return agent


async def days_kept(mesh: Mesh, id: str) -> int:
    return round(await mesh.store.command("PTTL", mesh.keys.task(id)) / 1000 / DAY)


@pytest.mark.parametrize("capability", ["export", "index"])
async def test_task_that_is_cancelled_while_no_agent_runs_has_its_retention(mesh: Mesh, capability: str) -> None:
    await run_until_idle(mesh, exporter(30 * DAY))
    ids = [mesh.keys.new_id(shard) for shard in range(4)]
    for id in ids:
        await (await mesh.enqueue(capability, id=id)).cancel()
    assert [await days_kept(mesh, id) for id in ids] == [30] * 4


async def test_forwarded_step_of_a_cancelled_run_has_its_retention(mesh: Mesh) -> None:
    async def proxies() -> list[str]:
        return await mesh.store.command("ZRANGE", mesh.keys.wait("export", "normal"), 0, -1)

    async with working(mesh, exporter(30 * DAY)):
        await mesh.limits.set("api", concurrency=0)
        run = await mesh.start("report", id=mesh.keys.new_id(2))
        await eventually(proxies)
        step = (await mesh.task((await proxies())[0].split()[-1]).record()).fields["causation"]
        await run.cancel()
        await eventually(lambda: days_kept(mesh, step))
        assert await days_kept(mesh, step) == 30


async def test_rollback_restores_the_retention_of_the_agents_that_remain(mesh: Mesh, serve) -> None:
    async def stored() -> str | None:
        return await mesh.store.command("HGET", mesh.keys.failure_hooks, "export retention")

    old, new = exporter(30 * DAY), exporter(60)
    await serve(old)
    await serve(new)
    assert await stored() == "60000"
    new.stop()

    async def restored() -> bool:
        return await stored() != "60000"

    await eventually(restored)
    task = await mesh.enqueue("export", delay=DAY)
    await task.cancel()
    assert await days_kept(mesh, task.id) == 30


@pytest.mark.parametrize(("retention", "hours"), [(None, 1), (2 * DAY, 48)])
async def test_task_that_its_schedule_replaces_has_its_retention(mesh: Mesh, retention: int | None, hours: int) -> None:
    await run_until_idle(mesh, exporter(retention))
    first = await (await mesh.schedule("nightly", task="index", every=DAY, overlap="replace")).run_now()
    for field in ("anchor", "next"):
        await mesh.store.command("HINCRBY", mesh.keys.schedule("nightly"), field, -1000 * DAY)
    await mesh.schedules.fire("nightly")
    assert round(await mesh.store.command("PTTL", mesh.keys.task(first)) / 3_600_000) == hours


async def test_forwarded_task_with_a_retention_of_zero_runs_once(mesh: Mesh) -> None:
    agent, runs = Agent("exporter"), []
    agent.limit("api", concurrency=1)

    @agent.capability("export", retention=0, limits=["api"])
    async def export() -> None:
        runs.append(1)

    async def is_gone(id: str) -> bool:
        return not await mesh.store.command("EXISTS", mesh.keys.task(id))

    async with working(mesh, agent):
        task = await mesh.enqueue("export", id=mesh.keys.new_id(2))
        await eventually(lambda: is_gone(task.id))
    assert runs == [1]
