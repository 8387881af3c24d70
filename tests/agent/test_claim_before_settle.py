"""In a backlog, an agent idles until its claim is answered, so the claim must not queue behind outcomes."""

from __future__ import annotations

import asyncio

from streammesh import Agent, Mesh
from streammesh.store.store import Store
from tests.support.serving import serving

SLOTS = 4


async def test_freed_slots_are_claimed_before_their_outcomes_are_sent(url, namespace, monkeypatch):
    agent, run, calls, second_batch = Agent("quick", slots=SLOTS), Store.run, [], asyncio.Event()
    first_settled = asyncio.Event()

    @agent.capability("echo")
    async def echo(n: int) -> int:
        if n >= SLOTS:
            await first_settled.wait()
            second_batch.set()
        return n

    async def recorded(store, name, keys, args, *more, **named):
        if second_batch.is_set() and (name == "task_settle" or (name == "task_claim" and "echo" in args)):
            calls.append(name)
        reply = await run(store, name, keys, args, *more, **named)
        if name == "task_settle":
            # The reply for the first batch arrives while the second batch is running.
            first_settled.set()
            await second_batch.wait()
        return reply

    async with Mesh.connect(url, namespace=namespace, shards=1) as mesh:
        tasks = await mesh.enqueue_many("echo", [{"n": n} for n in range(3 * SLOTS)])
        monkeypatch.setattr(Store, "run", recorded)
        async with serving(mesh, agent):
            assert await mesh.results(tasks, timeout=30) == [*range(3 * SLOTS)]
    assert calls[:2] == ["task_claim", "task_settle"]
