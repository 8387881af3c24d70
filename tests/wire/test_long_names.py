"""Names of 128 characters work wherever an ID derives from them."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import InvalidName
from streammesh.testing import MeshClock, working
from tests.support.eventually import eventually


def long(ending):
    return ending.rjust(128, "x")


@pytest.mark.sharded
@pytest.mark.leaves_work
async def test_long_names_that_differ_only_at_the_end_work_in_tasks_runs_schedules_limits_and_topics(mesh):
    agent, seen, clock = Agent("long"), [], await MeshClock.take(mesh)
    agent.limit(long("limit"), concurrency=2)

    def declare(n):
        @agent.every(hours=1, input={"source": "schedule"})
        @agent.topic(long("topic"))
        @agent.capability(long(f"task{n}"), limits=[long("limit")])
        async def task(source: str) -> int:
            seen.append((n, source))
            return n

        @agent.workflow(long(f"child{n}"))
        async def child(run: Run) -> int:
            return await run.call(task, source="child")

        @agent.every(hours=1)
        @agent.workflow(long(f"parent{n}"))
        async def parent(run: Run) -> None:
            assert await run.child(child) == await run.call(task, source="parent")

    for n in range(3):
        declare(n)
    async with working(mesh, agent):
        await clock.jump(minutes=61)
        await eventually(lambda: len(seen) == 9)
        await mesh.publish(long("topic"), {"source": "topic"})
        assert await mesh.call(long("task1"), source="client", unique="once") == 1
        id = await mesh.schedules.run_now(long("task2"), "test")
        assert await mesh.task(id).result(timeout=30) == 2
        await eventually(lambda: len(seen) == 14)
        await eventually(lambda: succeeded(mesh, 6))
    sources = ("schedule", "child", "parent", "topic")
    assert set(seen) == {(n, source) for n in range(3) for source in sources} | {(1, "client")}
    assert len(await mesh.runs(workflow=long("parent0"))) == 1


async def succeeded(mesh, count):
    return len(await mesh.runs(state="succeeded")) == count


def test_agent_names_and_namespaces_have_at_most_64_characters():
    for create in (Agent, lambda name: Mesh.connect("memory://", namespace=name)):
        create("x" * 64)
        with pytest.raises(InvalidName, match="1 to 64 characters"):
            create("x" * 65)
