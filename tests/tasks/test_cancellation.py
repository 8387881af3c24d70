"""Task progress reports and cancellation."""

from __future__ import annotations

import asyncio
import threading

import pytest

from streammesh import Agent, Mesh, TaskContext, TaskState
from streammesh.errors import TaskCancelled
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def test_progress_is_seen_while_the_task_runs(mesh: Mesh, serve: Serve) -> None:
    agent, go_on = Agent("copyist"), asyncio.Event()

    @agent.capability("copy")
    async def copy(pages: int, ctx: TaskContext) -> str:
        ctx.progress(3, total=pages, note="the third page")
        await go_on.wait()
        return "copied"

    await serve(agent)
    task = await mesh.enqueue("copy", pages=10)

    async def progress() -> object:
        return (await task.record()).progress

    assert await eventually(progress) == {"done": 3, "total": 10, "note": "the third page"}
    go_on.set()
    assert await task.result(30) == "copied"


async def test_sync_handler_can_report_progress_from_its_thread(mesh: Mesh, serve: Serve) -> None:
    agent, go_on = Agent("copyist"), threading.Event()

    @agent.capability("copy")
    def copy(ctx: TaskContext) -> None:
        for page in range(100):
            ctx.progress(page)
        go_on.wait(30)

    await serve(agent)
    task = await mesh.enqueue("copy")

    async def all_told() -> bool:
        return (await task.record()).progress == {"done": 99}

    await eventually(all_told)
    go_on.set()
    await task.result(30)


async def test_queued_task_is_cancelled_immediately(mesh: Mesh) -> None:
    agent, begun = Agent("copyist"), []
    agent.capability("copy")(lambda: begun.append(1))
    task = await mesh.enqueue("copy")
    assert await task.cancel(by="ada") == "ok"
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskCancelled, match="cancelled by ada"):
        await task.result()
    assert begun == []


async def test_delayed_task_is_cancelled_immediately(mesh: Mesh) -> None:
    task = await mesh.enqueue("copy", delay=3600)
    assert await task.cancel() == "ok"
    assert await task.cancel() == "closed cancelled"
    assert await mesh.timers.waiting() == 0


async def test_cancelling_a_task_raises_task_cancelled_in_a_client_waiting_for_the_result(mesh: Mesh) -> None:
    task = await mesh.enqueue("copy")
    waiting = asyncio.create_task(task.result(30))

    async def waits() -> bool:
        return "waiters" in (await task.record()).fields

    await eventually(waits)
    await task.cancel()
    with pytest.raises(TaskCancelled):
        await waiting


async def test_a_running_async_handler_is_cancelled_where_it_awaits(mesh: Mesh, serve: Serve) -> None:
    agent, begun, cleaned_up = Agent("copyist"), asyncio.Event(), asyncio.Event()

    @agent.capability("copy", retries=5)
    async def copy() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cleaned_up.set()

    id = await serve(agent)
    task = await mesh.enqueue("copy")
    await begun.wait()
    assert await task.cancel() == f"running {id}"
    with pytest.raises(TaskCancelled):
        await task.result(30)
    assert cleaned_up.is_set()
    assert (await task.record()).attempt == 1


async def test_thread_handler_can_poll_for_cancellation(mesh: Mesh, serve: Serve) -> None:
    agent, begun, stopped = Agent("copyist"), threading.Event(), threading.Event()

    @agent.capability("copy")
    def copy(ctx: TaskContext) -> None:
        begun.set()
        while not ctx.cancel_requested:
            pass
        stopped.set()

    await serve(agent)
    task = await mesh.enqueue("copy")
    await eventually(begun.is_set)
    await task.cancel()
    with pytest.raises(TaskCancelled):
        await task.result(30)
    await eventually(stopped.is_set)


async def test_cancel_does_not_change_a_finished_task(mesh: Mesh) -> None:
    agent = Agent("copyist")
    agent.capability("copy")(lambda: "done")
    task = await mesh.enqueue("copy")
    await run_until_idle(mesh, agent)
    assert await task.cancel() == "closed succeeded"
    assert (await task.record()).state == TaskState.SUCCEEDED
