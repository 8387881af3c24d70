"""An agent without a free slot forwards a task addressed to it, unless the task requires that very agent."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def digger(name: str, go: asyncio.Event) -> Agent:
    agent = Agent(name, slots=1)

    @agent.capability("dig")
    async def dig(deep: bool = False) -> str:
        if deep:
            await go.wait()
        return name

    return agent


async def busy(mesh: Mesh, *ids: str) -> None:
    async def full() -> bool:
        return {one.id for one in await mesh.peers("dig", fresh=True) if one.full} == set(ids)

    await eventually(full, what=f"{ids} are full")


async def test_task_addressed_to_a_full_agent_goes_to_a_replica_with_a_free_slot(mesh: Mesh, serve: Serve) -> None:
    go = asyncio.Event()
    ann = await serve(digger("ann", go))
    await serve(digger("bob", go))
    deep = await mesh.enqueue("dig", deep=True, to="ann")
    await busy(mesh, ann)
    named, strict = await mesh.enqueue("dig", to="ann"), await mesh.enqueue("dig", to=ann)
    await serve(digger("ann", go))
    assert await named.result(timeout=10) == "ann"
    assert (await named.record()).fields["agent"] != ann
    assert (await named.record()).attempt == 1
    record = await strict.record()
    assert (record.state, record.fields["to"]) == ("queued", ann), "what is for an id waits for that agent"
    go.set()
    assert await deep.result(timeout=10) == "ann"
    assert await strict.result(timeout=10) == "ann"


@pytest.mark.realtime
async def test_task_returns_to_the_queue_if_no_agent_has_a_free_slot(mesh: Mesh, serve: Serve) -> None:
    go, free = asyncio.Event(), asyncio.Event()
    ann = await serve(digger("ann", go))
    bob = await serve(digger("bob", free))
    deep = [await mesh.enqueue("dig", deep=True, to=one) for one in (ann, bob)]
    await busy(mesh, ann, bob)
    task = await mesh.enqueue("dig", affinity="customer-7")
    first = (await task.record()).fields["to"]

    async def open_to_all() -> bool:
        return "to" not in (await task.record()).fields

    await eventually(open_to_all)
    assert (await task.record()).fields["refused"] == first
    free.set()
    assert await task.result(timeout=10) == "bob", "whoever has room first takes it"
    go.set()
    assert {await one.result(timeout=10) for one in deep} == {"ann", "bob"}


async def test_task_stays_with_a_full_agent_if_no_other_agent_is_capable(mesh: Mesh, serve: Serve) -> None:
    go = asyncio.Event()
    ann = await serve(digger("ann", go))
    deep = await mesh.enqueue("dig", deep=True)
    await busy(mesh, ann)
    task = await mesh.enqueue("dig", to="ann")
    other = await mesh.enqueue("dig", delay=0.8)

    async def fired() -> bool:
        return (await other.record()).state == "queued"

    await eventually(fired, what="time enough to hand it on")
    assert (await task.record()).fields["to"] == ann
    go.set()
    assert [await one.result(timeout=10) for one in (deep, task, other)] == ["ann"] * 3
