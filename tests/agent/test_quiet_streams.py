"""An agent with many capabilities leaves the idle ones out of its calls, and still finds all work in them."""

from __future__ import annotations

import asyncio
import logging

import pytest

from streammesh import Agent, Run
from streammesh.agent.claiming import quiet_streams
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually

pytestmark = [pytest.mark.sharded, pytest.mark.leaves_work]


@pytest.fixture(autouse=True)
def quiet_soon(monkeypatch):
    monkeypatch.setattr(quiet_streams, "FIRST_WATCH_S", 0)
    # A read that times out would hide a missed entry.
    monkeypatch.setattr(quiet_streams, "WATCH_S", 600)


def large(seen, types=40, **options):
    agent = Agent("large", **options)
    agent.limit("one", concurrency=1)

    def declare(n):
        @agent.capability(f"task-{n}", limits=["one"] if n == 9 else [])
        async def task(note: str = "") -> int:
            seen.append((n, note))
            return n

        @agent.workflow(f"flow-{n}")
        async def flow(run: Run) -> int:
            return await run.call(task, "step")

    for n in range(types):
        declare(n)
    return agent


async def all_quiet(mesh, agent):
    parts, shards = agent.serving.parts, range(mesh.keys.shards)
    await eventually(lambda: all(parts.runs.lanes.quiet(shard) and parts.tasks.lanes.quiet(shard) for shard in shards))


@pytest.mark.parametrize("can_unblock", [True, False])
async def test_every_kind_of_work_wakes_a_quiet_stream(mesh, can_unblock):
    mesh.store.can_unblock = can_unblock
    seen = []
    agent = large(seen)
    async with working(mesh, agent):
        await all_quiet(mesh, agent)
        assert await mesh.call("task-1", timeout=30) == 1
        assert await mesh.call("task-2", priority="high", timeout=30) == 2
        assert await mesh.call("task-3", delay=0.01, timeout=30) == 3
        assert await (await mesh.start("flow-4")).result(timeout=30) == 4
        assert await mesh.results(await mesh.enqueue_many("task-9", [{}] * 5), timeout=30) == [9] * 5
        for n, lane in ((5, "normal"), (6, "high"), (7, "low")):
            stream = mesh.keys.tasks(f"task-{n}", lane, mesh.keys.shards - 1)
            await mesh.store.command("XADD", stream, "*", "payload", '{"note": "raw"}')
            await eventually(lambda n=n: (n, "raw") in seen)
        for shard in range(mesh.keys.shards):
            assert len(agent.serving.parts.tasks.lanes.streams(shard)[0]) <= 10


async def test_a_full_agent_leaves_the_task_of_a_quiet_stream_to_others(mesh):
    seen, release = [], asyncio.Event()
    full = large(seen, slots=1)

    @full.capability("block")
    async def block() -> None:
        seen.append("blocking")
        await release.wait()

    async with working(mesh, full):
        await all_quiet(mesh, full)
        await mesh.enqueue("block")
        try:
            await eventually(lambda: seen)
            async with working(mesh, large(seen)):
                assert await mesh.call("task-1", timeout=30) == 1
        finally:
            release.set()


async def test_an_entry_of_a_dead_agent_in_a_quiet_stream_is_taken_over(mesh):
    seen = []
    agent, stream = large(seen), mesh.keys.tasks("task-1")
    async with working(mesh, agent):
        await all_quiet(mesh, agent)
        steal = "redis.call('XADD', KEYS[1], '*', 'payload', '{}') "
        steal += "redis.call('XREADGROUP', 'GROUP', 'agents', 'dead.99', 'STREAMS', KEYS[1], '>')"
        await mesh.store.command("EVAL", steal, 1, stream)
        await eventually(lambda: seen == [(1, "")])


async def test_streams_become_quiet_again_but_not_while_the_agent_holds_a_task(mesh, monkeypatch):
    monkeypatch.setattr(quiet_streams, "WATCH_S", 0.02)
    monkeypatch.setattr(quiet_streams, "ACTIVE_FOR_S", 0.01)
    seen, release = [], asyncio.Event()
    agent = large(seen)

    @agent.capability("block")
    async def block() -> None:
        await release.wait()

    async with working(mesh, agent):
        lanes = agent.serving.parts.tasks.lanes
        blocked = await mesh.enqueue("block")
        try:
            for n in range(30):
                task = await mesh.enqueue(f"task-{n % 3}")
                await task.result(timeout=30)
                shard = mesh.keys.shard_of(task.id)
                stream = mesh.keys.tasks(f"task-{n % 3}", shard=shard)
                await eventually(lambda stream=stream, shard=shard: stream in lanes.quiet(shard))
            shard = mesh.keys.shard_of(blocked.id)
            assert mesh.keys.tasks("block", shard=shard) in lanes.streams(shard)[0]
        finally:
            release.set()
    assert len(seen) == 30


async def test_a_quiet_capability_can_be_paused_resumed_and_announced(mesh):
    seen = []
    agent = large(seen)
    async with working(mesh, agent):
        await all_quiet(mesh, agent)
        await mesh.registry.pause("task-1")
        await eventually(lambda: agent.serving.parts.tasks.lanes.paused)
        waiting = await mesh.enqueue("task-1")
        await agent.announce("new", lambda: "new")
        assert [await mesh.call("new", timeout=30), await mesh.call("task-2", timeout=30)] == ["new", 2]
        assert (await waiting.record()).state == "queued"
        await mesh.registry.resume("task-1")
        assert await waiting.result(timeout=30) == 1


async def test_a_key_of_the_wrong_type_does_not_hide_the_other_streams(mesh):
    await mesh.store.command("SET", mesh.keys.tasks("task-0", "low"), "garbage")
    async with working(mesh, large([])):
        for n in range(1, 9):
            assert await mesh.call(f"task-{n}", timeout=30) == n


async def test_gossip_omits_the_names_that_do_not_fit_in_a_frame(mesh, caplog):
    agent = Agent("large", gossip=True)
    for n in range(300):
        agent.capability(f"billing.invoices.send-{n:08}")(lambda: None)
    with caplog.at_level(logging.WARNING):
        async with working(mesh, agent):
            (card,) = (await eventually(agent.gossip.cards)).values()
    assert (card["name"], "capabilities" in card, caplog.messages) == ("large", False, [])


@pytest.mark.parametrize("limit", [{"concurrency": 1}, {"rate": (1, 1.5)}], ids=["concurrency", "rate"])
async def test_a_task_that_waits_for_a_limit_starts_although_its_stream_has_become_quiet(mesh, monkeypatch, limit):
    monkeypatch.setattr(quiet_streams, "WATCH_S", 0.02)
    monkeypatch.setattr(quiet_streams, "ACTIVE_FOR_S", 0.01)
    agent, begun, release = large([]), asyncio.Event(), asyncio.Event()
    agent.limit("shared", **limit)

    @agent.capability("first", limits=["shared"])
    async def first() -> None:
        begun.set()
        await release.wait()

    @agent.capability("second", limits=["shared"], fair=True)
    async def second() -> str:
        return "done"

    async with working(mesh, agent):
        await all_quiet(mesh, agent)
        await mesh.enqueue("first")
        try:
            await begun.wait()
            waiting = await mesh.enqueue_many("second", [{}] * 2)
            # The agent has claimed since, so it has seen the tasks.
            await mesh.call("task-1", timeout=30)
            lanes, shard = agent.serving.parts.tasks.lanes, mesh.keys.shard_of(waiting[0].id)
            await eventually(lambda: mesh.keys.tasks("task-1", shard=shard) in lanes.quiet(shard))
        finally:
            release.set()
        assert await mesh.results(waiting, timeout=30) == ["done"] * 2


async def test_run_until_idle_waits_for_work_in_quiet_streams(mesh):
    seen = []
    agent = large(seen)

    @agent.capability("link")
    async def link(left: int) -> None:
        await all_quiet(mesh, agent)
        await mesh.start(f"flow-{left}")
        if left:
            await mesh.enqueue("link", left=left - 1)

    await mesh.enqueue("link", left=8)
    await run_until_idle(mesh, agent)
    assert sorted(seen) == [(n, "step") for n in range(9)]
