"""Waiting for task results without polling, and result retention."""

from __future__ import annotations

import asyncio

import pytest
from redis.asyncio import Redis

from streammesh import Agent, Mesh, Run, TaskState
from streammesh.errors import ResultTimeout, TaskDead, TaskNotFound
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def greeter() -> Agent:
    agent = Agent("greeter")

    @agent.capability("greet")
    async def greet(name: str) -> str:
        return f"hello {name}"

    return agent


async def test_call_enqueues_and_waits(mesh: Mesh, serve: Serve) -> None:
    await serve(greeter())
    assert await mesh.call("greet", {"name": "Ada"}, timeout=30) == "hello Ada"
    assert await mesh.call("greet", name="Ada", timeout=30) == "hello Ada"


async def test_result_timeout_does_not_cancel_the_task(mesh: Mesh) -> None:
    task = await mesh.enqueue("greet", name="Ada")
    with pytest.raises(ResultTimeout, match=task.id):
        await task.result(timeout=0.05)
    assert (await task.record()).state == TaskState.QUEUED
    await run_until_idle(mesh, greeter())
    assert await task.result(timeout=30) == "hello Ada"


async def test_zero_timeout_checks_for_a_result_without_waiting(mesh: Mesh) -> None:
    agent = greeter()

    @agent.workflow("greeting")
    async def greeting(run: Run) -> str:
        return "hello"

    @agent.capability("fail")
    async def fail() -> None:
        raise ValueError("no")

    task, run, failed = (
        await mesh.enqueue("greet", name="Ada"),
        await mesh.start("greeting"),
        await mesh.enqueue("fail"),
    )
    for one in (task, run):
        with pytest.raises(ResultTimeout, match="within 0 s: it is queued"):
            await one.result(timeout=0)
    with pytest.raises(ResultTimeout, match="within 0 s: it is queued"):
        await mesh.call("greet", {"name": "Bob"}, id="bob", timeout=0)
    await run_until_idle(mesh, agent)
    assert await task.result(timeout=0) == "hello Ada"
    assert await mesh.task(task.id).result(timeout=-1) == "hello Ada"
    assert await mesh.call("greet", {"name": "Bob"}, id="bob", timeout=0) == "hello Bob"
    assert await run.result(timeout=0) == "hello"
    with pytest.raises(TaskDead, match="ValueError: no"):
        await failed.result(timeout=0)


async def test_result_timeout_is_a_builtin_timeout_error(mesh: Mesh) -> None:
    with pytest.raises(TimeoutError):
        await mesh.call("greet", {"name": "Ada"}, timeout=0.05)
    await run_until_idle(mesh, greeter())


async def test_new_client_gets_the_result_by_task_id(mesh: Mesh) -> None:
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as before:
        await before.enqueue("greet", {"name": "Ada"}, id="greet-1")
    await run_until_idle(mesh, greeter())
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as after:
        assert await after.task("greet-1").result(timeout=30) == "hello Ada"


async def test_many_waiters_receive_the_same_result(mesh: Mesh, serve: Serve) -> None:
    task = await mesh.enqueue("greet", name="Ada")
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as other:
        waiting = [asyncio.create_task(client.task(task.id).result(30)) for client in (mesh, mesh, other, other)]
        await eventually(lambda: _waiters(task.id, mesh, 2))
        await serve(greeter())
        assert await asyncio.gather(*waiting) == ["hello Ada"] * 4


async def test_result_wait_survives_a_broken_connection(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    task = await mesh.enqueue("greet", name="Ada")
    waiting = asyncio.create_task(task.result(10))
    await eventually(lambda: _waiters(task.id, mesh, 1))
    await redis.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
    await serve(greeter())
    assert await waiting == "hello Ada"


async def test_record_has_the_state_payload_result_and_timestamps(mesh: Mesh) -> None:
    task = await mesh.enqueue("greet", name="Ada")
    await run_until_idle(mesh, greeter())
    record = await task.record()
    assert (record.state, record.capability, record.payload, record.result) == (
        TaskState.SUCCEEDED,
        "greet",
        {"name": "Ada"},
        "hello Ada",
    )
    assert (record.attempt, record.agent.partition(".")[0], record.error) == (1, "greeter", "")
    assert record.fields["enqueued_at"] <= record.fields["started_at"] <= record.fields["finished_at"]


async def test_unknown_id_raises_task_not_found(mesh: Mesh) -> None:
    with pytest.raises(TaskNotFound, match="never enqueued"):
        await mesh.task("no-such-task").result(timeout=30)
    with pytest.raises(TaskNotFound):
        await mesh.task("no-such-task").record()
    assert await mesh.task("no-such-task").cancel() == "missing"


async def test_result_retention_follows_the_capability_setting(mesh: Mesh, redis: Redis) -> None:
    agent = Agent("forgetful")
    agent.capability("think", retention=0.05)(lambda: 1)
    agent.capability("learn", retention=3600)(lambda: 2)
    brief, long = await mesh.enqueue("think"), await mesh.enqueue("learn")
    await run_until_idle(mesh, agent)
    assert 3_500_000 < await redis.pttl(mesh.keys.task(long.id)) <= 3_600_000
    await eventually(lambda: _gone(redis, mesh.keys.task(brief.id)))
    with pytest.raises(TaskNotFound, match="its retention has ended"):
        await brief.result()


async def _waiters(id: str, mesh: Mesh, count: int) -> bool:
    return len((await mesh.task(id).record()).fields.get("waiters", "").split()) == count


async def _gone(redis: Redis, key: str) -> bool:
    return not await redis.exists(key)


async def test_result_arrives_after_the_reply_stream_is_recreated(mesh: Mesh, serve: Serve) -> None:
    """It ended while the server's clock was ahead: what comes now has ids before the last one that was read."""
    agent = Agent("echo")
    go = asyncio.Event()

    @agent.capability("echo")
    async def echo(n: int) -> int:
        if n:
            await go.wait()
        return n

    await serve(agent)
    task = await mesh.enqueue("echo", n=1, id="late")
    waiting = asyncio.create_task(task.result(timeout=20))
    stream = mesh.keys.replies(mesh.replies.client, mesh.keys.shard_of("late"))
    heard: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    mesh.replies.watch("ahead", heard.set_result)
    now, _ = await mesh.store.command("TIME")
    await mesh.store.command("XADD", stream, f"{int(now) + 3600}000-0", "id", "ahead", "state", "running")
    await asyncio.wait_for(heard, 10)
    mesh.replies.unwatch("ahead", heard.set_result)
    await mesh.store.command("DEL", stream)
    go.set()
    assert await waiting == 1
