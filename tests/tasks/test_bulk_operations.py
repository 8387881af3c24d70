"""Bulk operations on selected tasks. Each task is processed once, whichever process runs the steps."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Task
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def enqueued(mesh: Mesh, count: int) -> list[str]:
    tasks = await mesh.enqueue_many("read", [{"n": n} for n in range(count)])
    return [task.id for task in tasks if isinstance(task, Task)]


async def test_bulk_cancel_cancels_every_selected_task(mesh: Mesh) -> None:
    ids = await enqueued(mesh, 250)
    act = await mesh.bulk.cancel([*ids, "unknown"], "capability read", by="ada")
    before = await mesh.bulk.get(act)
    assert (before.state, before.count, before.done, before.by) == ("running", 251, 0, "ada")
    said = dict([one async for one in mesh.bulk.carry_out(act)])
    assert said == {**dict.fromkeys(ids, "ok"), "unknown": "missing"}
    after = await mesh.bulk.get(act)
    assert (after.state, after.done, after.refused) == ("done", 250, 1)
    assert [one async for one in mesh.bulk.carry_out(act)] == []
    assert [one.id for one in await mesh.bulk.all()] == [act]


async def test_agent_resumes_an_abandoned_bulk_operation(mesh: Mesh, serve: Serve) -> None:
    """Who began it has died."""
    ids = await enqueued(mesh, 250)
    act = await mesh.bulk.cancel(ids, "all")
    await serve(idle())

    async def done() -> bool:
        return (await mesh.bulk.get(act)).state == "done"

    await eventually(done)
    assert (await mesh.bulk.get(act)).done == 250


def idle() -> Agent:
    agent = Agent("idle")

    @agent.capability("other")
    async def other() -> None: ...

    return agent


async def test_stopping_a_bulk_operation_leaves_the_remaining_tasks_unchanged(mesh: Mesh) -> None:
    ids = await enqueued(mesh, 3)
    act = await mesh.bulk.cancel(ids, "all")
    assert await mesh.bulk.stop(act, by="ada")
    assert not await mesh.bulk.stop(act)
    assert [one async for one in mesh.bulk.carry_out(act)] == []
    assert (await mesh.bulk.get(act)).state == "stopped"
    assert {(await mesh.task(id).record()).state for id in ids} == {"queued"}
    assert set(await mesh.queue.cancel(ids)) == {"ok"}
