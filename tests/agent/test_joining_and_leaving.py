"""Agents join, pause, drain and leave without losing work."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

from streammesh import Agent, Bid, CallForBids, Mesh, Message, Run, TaskContext, TaskState
from streammesh.agent.claiming.claimer import ShardClaimer
from streammesh.agent.lifecycle import AgentRuntime
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def clerk(begun: list[int] | None = None, go_on: asyncio.Event | None = None, **options: float) -> Agent:
    agent = Agent("clerk", slots=int(options.get("slots", 4)), grace=options.get("grace", 30.0))

    @agent.capability("file")
    async def file(n: int = 0) -> int:
        if begun is not None:
            begun.append(n)
        if go_on:
            await go_on.wait()
        return n

    return agent


async def test_agent_appears_in_the_registry(mesh: Mesh, serve: Serve) -> None:
    before = datetime.now(UTC)
    id = await serve(clerk())
    (info,) = await mesh.agents()
    assert (info.id, info.name, info.state, info.slots, info.busy) == (id, "clerk", "ready", 4, 0)
    assert info.capabilities == ("file",)
    assert 0 <= info.age <= (datetime.now(UTC) - before).total_seconds()


async def test_two_agents_with_the_same_name_get_different_ids(mesh: Mesh, serve: Serve) -> None:
    first, second = await serve(clerk()), await serve(clerk())
    assert first != second
    assert [first.rpartition(".")[0], second.rpartition(".")[0]] == ["clerk", "clerk"]
    assert {one.id for one in await mesh.agents()} == {first, second}
    assert await asyncio.gather(*(mesh.call("file", {"n": n}, timeout=30) for n in range(20))) == list(range(20))


async def test_restarted_agent_gets_a_new_id(mesh: Mesh) -> None:
    agent, tasks = clerk(), [await mesh.enqueue("file")]
    await agent.serve(mesh, burst=True)
    tasks.append(await mesh.enqueue("file"))
    await agent.serve(mesh, burst=True)
    assert len({(await task.record()).agent for task in tasks}) == 2


async def test_burst_agent_exits_when_the_queue_is_empty(mesh: Mesh) -> None:
    """For cron, CI and tests: do what waits, then go home."""
    begun: list[int] = []
    await mesh.enqueue_many("file", [{"n": n} for n in range(50)])
    await clerk(begun).serve(mesh, burst=True)
    assert sorted(begun) == list(range(50))
    assert await mesh.agents() == []


async def test_burst_agent_waits_for_entries_that_it_has_read_and_not_claimed(mesh: Mesh, monkeypatch) -> None:
    agent, read = clerk(), ShardClaimer._read

    @agent.workflow("archive")
    async def archive(run: Run) -> list[int]:
        return [await run.call("file", n=n) for n in range(2)]

    async def parked() -> bool:
        return (await run.head()).state != "running"

    async def slow_reply(claimer: ShardClaimer) -> bool:
        found = await read(claimer)
        if claimer.backlog:
            await eventually(parked)
            await asyncio.wait([burst], timeout=0.2)
        return found

    monkeypatch.setattr(ShardClaimer, "_read", slow_reply)
    run = await mesh.start("archive")
    await (burst := asyncio.create_task(agent.serve(mesh, burst=True)))
    assert (await run.head()).state == "succeeded"


async def test_burst_agent_searches_again_if_work_ran_during_its_search(mesh: Mesh, monkeypatch) -> None:
    find, found = AgentRuntime._find_waiting, []

    async def slow_reply(runtime: AgentRuntime, claimers) -> bool:
        found.append(await find(runtime, claimers))
        if len(found) == 1:
            await mesh.call("file", n=1)
        return found[-1]

    monkeypatch.setattr(AgentRuntime, "_find_waiting", slow_reply)
    await clerk().serve(mesh, burst=True)
    assert found == [False, False]


async def test_pause_holds_queued_tasks_and_lets_running_tasks_finish(mesh: Mesh, serve: Serve) -> None:
    begun: list[int] = []
    go_on = asyncio.Event()
    await serve(agent := clerk(begun, go_on))
    running = await mesh.enqueue("file", n=1)
    await eventually(lambda: begun == [1])
    assert await mesh.pause("file")
    assert not await mesh.pause("file")
    await eventually(lambda: _paused(mesh))
    await eventually(lambda: "file" in agent.serving.parts.offered.pauses._paused)
    waiting = await mesh.enqueue("file", n=2)
    go_on.set()
    assert await running.result(30) == 1
    assert begun == [1]
    assert (await waiting.record()).state == TaskState.QUEUED
    assert await mesh.resume("file")
    assert await waiting.result(30) == 2


async def test_pause_applies_to_agents_that_start_later(mesh: Mesh) -> None:
    await mesh.pause("file")
    task = await mesh.enqueue("file", n=1)
    assert (await run_until_idle(mesh, clerk())).attempts == 0
    await mesh.resume("file")
    await run_until_idle(mesh, clerk())
    assert await task.result() == 1


async def test_draining_agent_finishes_running_tasks_and_requeues_the_rest(mesh: Mesh, serve: Serve) -> None:
    """Nothing is lost, and no attempt is burnt: what had not begun begins elsewhere as if nothing had been."""
    begun: list[int] = []
    go_on = asyncio.Event()
    leaving = clerk(begun, go_on, slots=2)
    id = await serve(leaving)
    await mesh.enqueue_many("file", [{"n": n} for n in range(10)], ids=[f"file-{n}" for n in range(10)])
    await eventually(lambda: len(begun) == 2)
    assert await mesh.registry.drain(id) == id
    await eventually(lambda: _state(mesh, id, "draining"))
    go_on.set()
    await eventually(lambda: _state(mesh, id, ""))
    assert len(begun) == 2
    records = [await mesh.task(f"file-{n}").record() for n in range(10)]
    assert sorted(record.state for record in records) == [TaskState.QUEUED] * 8 + [TaskState.SUCCEEDED] * 2
    await run_until_idle(mesh, clerk())
    assert [await mesh.task(f"file-{n}").result() for n in range(10)] == list(range(10))
    again = [await mesh.task(f"file-{n}").record() for n in range(10)]
    assert not any("failures" in record.fields or "deaths" in record.fields for record in again)


async def test_task_that_exceeds_the_grace_period_is_requeued_without_a_failure(mesh: Mesh) -> None:
    begun: list[int] = []
    leaving = clerk(begun, asyncio.Event(), grace=0.05)
    serving = asyncio.create_task(leaving.serve(mesh))
    task = await mesh.enqueue("file", n=1)
    await eventually(lambda: begun)
    leaving.stop()
    await serving
    record = await task.record()
    assert (record.state, record.fields.get("failures"), record.fields.get("deaths")) == (TaskState.QUEUED, None, None)
    await run_until_idle(mesh, clerk())
    assert await task.result() == 1


async def _paused(mesh: Mesh) -> bool:
    return any(one.paused for one in await mesh.status.capabilities())


async def _state(mesh: Mesh, id: str, expected: str) -> bool:
    return next((one.state for one in await mesh.agents() if one.id == id), "") == expected


async def test_handler_context_has_the_agent_id(mesh: Mesh, serve: Serve) -> None:
    agent, called = Agent("clerk"), []

    @agent.capability("sign")
    def sign(ctx: TaskContext | None = None) -> str:
        return ctx.agent if ctx else "nobody"

    @agent.bids("sign")
    async def bid(call: CallForBids) -> Bid:
        called.append(call.bidder)
        return Bid()

    @agent.on("who")
    async def who(message: Message) -> str:
        return message.to

    id = await serve(agent)
    assert await mesh.call("sign", {}, timeout=10) == id
    assert await mesh.request("who", to="clerk", timeout=10) == id
    assert (await mesh.collect("who", timeout=10)).responses == ((id, id),)
    assert await (await mesh.auction("sign")).result(timeout=10) == id
    assert called == [id]
