"""When an agent's mailbox is full, senders get `Backpressure` and requests go to other agents."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Message
from streammesh.errors import Backpressure
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def clerk(name: str, go: asyncio.Event) -> Agent:
    agent = Agent(name)

    @agent.on("note")
    async def note(_: Message) -> str:
        await go.wait()
        return name

    return agent


async def test_full_mailbox_raises_backpressure(mesh: Mesh, serve: Serve) -> None:
    go, free = asyncio.Event(), asyncio.Event()
    free.set()
    id = await serve(clerk("slow", go))
    mesh.boundaries.mail = 3
    for _ in range(3):
        await mesh.send(id, "note")
    with pytest.raises(Backpressure, match=rf"3 messages are waiting for {id}") as error:
        await mesh.send("slow", "note")
    assert (error.value.length, 0.1 <= error.value.retry_after <= 30) == (3, True)
    with pytest.raises(Backpressure):
        await mesh.request("note", timeout=30)
    await serve(clerk("quick", free))

    async def both() -> bool:
        return len([one for one in await mesh.peers(fresh=True) if one.willing]) == 2

    await eventually(both)
    assert {await mesh.request("note", timeout=30) for _ in range(10)} == {"quick"}, (
        "surely nothing was done: another is asked"
    )
    go.set()

    async def sent() -> bool:
        try:
            return bool(await mesh.send(id, "note"))
        except Backpressure:
            return False

    await eventually(sent, what="there is room again")


async def test_an_evicted_agent_stops_and_its_work_goes_to_others(mesh: Mesh, serve: Serve) -> None:
    go = asyncio.Event()

    def worker(name: str) -> Agent:
        agent = Agent(name, lease=600.0, grace=0.1)

        @agent.capability("work")
        async def work() -> str:
            await go.wait() if name == "hung" else None
            return name

        return agent

    hung = worker("hung")
    id = await serve(hung)
    task = await mesh.enqueue("work")

    async def begun() -> bool:
        return (await task.record()).state == "running"

    await eventually(begun)
    await serve(worker("other"))
    await mesh.registry.evict(id)
    assert await task.result(timeout=30) == "other", "long before the lease has ended"
    await eventually(lambda: hung.serving is None, what="it has stopped")
    assert id not in [one.id for one in await mesh.agents()]
    events = await mesh.store.command("XRANGE", mesh.keys.members, "-", "+")
    told = [dict(zip(flat[::2], flat[1::2], strict=True)) for _, flat in events]
    assert [(one["type"], one["reason"]) for one in told if one["agent"] == id and one["type"] != "changed"] == [
        ("joined", "new"),
        ("died", "evicted"),
    ]
