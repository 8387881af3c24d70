"""Agents and subscriptions shut down cleanly when cancelled, once or at every ``await`` as anyio does."""

from __future__ import annotations

import asyncio
import gc
import logging
from typing import Any

import anyio
import pytest

from streammesh import Agent, Mesh
from streammesh.runtime.protected_tasks import run_to_completion
from tests.support.eventually import eventually


class Slow:
    """An agent with a capability ``slow`` that takes a moment."""

    def __init__(self, name: str, takes: float = 0.3) -> None:
        self.agent = Agent(name, lease=5.0)
        self.begun = 0

        @self.agent.capability("slow")
        async def slow() -> str:
            self.begun += 1
            await asyncio.sleep(takes)
            return name


def tasks_of_agents() -> list[asyncio.Task[Any]]:
    """Also those that `asyncio.all_tasks` does not list."""
    found = [one for one in gc.get_objects() if isinstance(one, asyncio.Task) and not one.done()]
    return [one for one in found if "AgentRuntime" in repr(one.get_coro())]


async def test_agent_finishes_its_task_and_exits_when_its_anyio_scope_is_cancelled(url: str, namespace: str) -> None:
    slow = Slow("slow")
    async with Mesh.connect(url, namespace=namespace) as mesh:
        for turn in (1, 2):
            async with anyio.create_task_group() as group:
                group.start_soon(slow.agent.serve, mesh)
                task = await mesh.enqueue("slow")
                await eventually(lambda turn=turn: slow.begun == turn)  # type: ignore[misc]
                group.cancel_scope.cancel()
            assert (await task.record()).state == "succeeded"
            assert (await mesh.agents(), tasks_of_agents()) == ([], [])


async def test_agent_cancelled_during_a_drain_finishes_the_drain(url: str, namespace: str) -> None:
    slow = Slow("slow")
    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(slow.agent.serve(mesh))
        task = await mesh.enqueue("slow")
        await eventually(lambda: slow.begun)
        slow.agent.stop()
        while not serving.done():
            serving.cancel()
            await asyncio.sleep(0.01)
        assert serving.cancelled()
        assert (await task.record()).state == "succeeded"
        assert (await mesh.agents(), tasks_of_agents()) == ([], [])


async def test_topic_message_held_by_a_cancelled_subscriber_is_redelivered_before_the_lease_ends(
    url: str, namespace: str
) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        opened, got = asyncio.Event(), asyncio.Event()

        async def read() -> None:
            async with mesh.subscribe("news", group="readers", lease=600.0) as news:
                opened.set()
                async for _ in news:
                    got.set()
                    await asyncio.sleep(30)

        async with anyio.create_task_group() as group:
            group.start_soon(read)
            await asyncio.wait_for(opened.wait(), 10)
            await mesh.publish("news", "a word")
            await asyncio.wait_for(got.wait(), 10)
            group.cancel_scope.cancel()
        async with mesh.subscribe("news", group="readers") as news:
            assert (await asyncio.wait_for(anext(news), 30)).payload == "a word"  # not after the lease


async def test_a_mesh_drains_its_agents_before_it_closes(url: str, namespace: str) -> None:
    """An application stops its agent and leaves the mesh at once; of two agents side by side, one is idle."""
    first, second = Slow("first", takes=0.5), Slow("second", takes=0)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(first.agent.serve(mesh))
        task = await mesh.enqueue("slow")
        await eventually(lambda: first.begun)
        idle = asyncio.create_task(second.agent.serve(mesh))
        await asyncio.sleep(0)
    await asyncio.gather(serving, idle)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        assert await mesh.task(task.id).result(10) == "first"
        assert await mesh.agents() == []


async def test_task_interrupted_by_closing_the_mesh_succeeds_on_another_agent(
    url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = Slow("first", takes=30), Slow("second", takes=0)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(first.agent.serve(mesh))
        task = await mesh.enqueue("slow")
        await eventually(lambda: first.begun)
        closing = asyncio.create_task(mesh.close())
        await eventually(lambda: first.agent.serving and first.agent.serving.card.state == "draining")
        closing.cancel()
    with pytest.raises(Exception, match="the mesh was closed while agent"):
        await serving
    assert [one.getMessage() for one in caplog.records if one.levelno >= logging.ERROR] == []
    async with Mesh.connect(url, namespace=namespace) as mesh:
        serving = asyncio.create_task(second.agent.serve(mesh))
        assert await mesh.task(task.id).result(60) == "second"
        second.agent.stop()
        await serving


async def test_run_to_completion_helper_delays_a_cancellation_until_the_work_has_finished() -> None:
    done = []

    async def work() -> str:
        await asyncio.sleep(0.1)
        done.append(1)
        return "done"

    assert await run_to_completion(work()) == "done"
    waiting = asyncio.create_task(run_to_completion(work()))
    while not waiting.done():
        await asyncio.sleep(0.01)
        waiting.cancel()
    assert (waiting.cancelled(), len(done)) == (True, 2)
