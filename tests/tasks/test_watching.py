"""Any number of watchers receive a task's state and progress changes without polling."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable

import pytest

from streammesh import Agent, Mesh, TaskContext
from streammesh.errors import TaskNotFound
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def baker(baked: asyncio.Queue[int], **options: float) -> Agent:
    agent = Agent("baker", **options)

    @agent.capability("bake", retries=1)
    async def bake(ctx: TaskContext, fails: int = 0) -> str:
        if ctx.failures < fails:
            raise OSError("burnt")
        while done := await baked.get():
            ctx.progress(done, 3)
        return "bread"

    return agent


async def test_watch_yields_each_change_and_stops_at_the_final_state(mesh: Mesh, serve: Serve) -> None:
    baked: asyncio.Queue[int] = asyncio.Queue()
    task = await mesh.enqueue("bake")
    seen = []
    async with asyncio.timeout(20):  # less than the 30 s after which a watcher looks by itself
        async for record in task.watch():
            seen.append((str(record.state), record.progress and record.progress["done"]))
            if record.state == "queued":
                await serve(baker(baked))
            elif record.state == "running":
                baked.put_nowait(len(seen) - 1 if len(seen) < 5 else 0)
    assert seen == [
        ("queued", None),
        ("running", None),
        ("running", 1),
        ("running", 2),
        ("running", 3),
        ("succeeded", 3),
    ]
    assert record.result == "bread"
    assert [one.state async for one in task.watch()] == ["succeeded"]


async def test_every_watcher_sees_a_failed_attempt(mesh: Mesh, serve: Serve) -> None:
    baked: asyncio.Queue[int] = asyncio.Queue()
    task = await mesh.enqueue("bake", {"fails": 1})

    async def states() -> list[str]:
        return [str(record.state) async for record in task.watch()]

    watchers = [asyncio.create_task(states()) for _ in range(3)]
    await eventually(lambda: _watched(mesh, task.id))
    await serve(baker(baked))
    baked.put_nowait(0)
    async with asyncio.timeout(20):
        for seen in await asyncio.gather(*watchers):
            assert (seen[0], seen[-1]) == ("queued", "succeeded")
            assert "delayed" in seen


async def _watched(mesh: Mesh, id: str) -> bool:
    return "watched" in ((await mesh.queue.record(id)).fields.get("waiters") or "")


async def test_watch_shows_a_new_attempt_after_an_agent_dies(
    mesh: Mesh, serve: Serve, script: Callable[..., subprocess.Popen[str]]
) -> None:
    program = """
import asyncio
from streammesh import Agent
agent = Agent("baker")

@agent.capability("bake")
async def bake() -> None:
    await asyncio.Event().wait()

if __name__ == "__main__":
    agent.run(URL, namespace=SPACE)
"""
    task = await mesh.enqueue("bake")
    baked: asyncio.Queue[int] = asyncio.Queue()
    baked.put_nowait(0)
    seen = []
    async with asyncio.timeout(30):
        async for record in task.watch():
            seen.append((str(record.state), record.attempt))
            if seen[-1] == ("queued", 0):
                first = script(program)
            elif seen[-1] == ("running", 1):
                first.kill()
                await serve(baker(baked))
    assert seen == [("queued", 0), ("running", 1), ("running", 2), ("succeeded", 2)]


async def test_client_that_only_waits_for_the_result_is_sent_no_progress_notifications(
    mesh: Mesh, serve: Serve
) -> None:
    baked: asyncio.Queue[int] = asyncio.Queue()
    await serve(baker(baked))
    for done in (1, 2, 0):
        baked.put_nowait(done)
    assert await mesh.call("bake", timeout=10) == "bread"
    entries = [
        entry
        for shard in range(mesh.keys.shards)
        for entry in await mesh.store.command("XRANGE", mesh.keys.replies(mesh.replies.client, shard), "-", "+")
    ]
    assert len(entries) == 1


async def test_watching_an_unknown_task_raises_task_not_found(mesh: Mesh) -> None:
    with pytest.raises(TaskNotFound):
        [record async for record in mesh.task("nobody").watch()]
