"""A pause holds routed tasks, which keep their agent and their order. See also tests/contract."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, TaskContext, Unique, injected
from streammesh.agent.tasks import paused_tasks
from streammesh.testing import working
from tests.support.eventually import eventually
from tests.support.serving import pause


@pytest.fixture(autouse=True)
def _only_a_resume_ends_the_delay(monkeypatch):
    monkeypatch.setattr(paused_tasks, "PAUSED_DELAY_MS", 3_600_000)


async def all_delayed(tasks):
    async def delayed():
        return {(await task.record()).state for task in tasks} == {"delayed"}

    await eventually(delayed)


async def test_paused_tasks_keep_their_agent_and_order_and_start_with_the_resume(mesh):
    started = []

    def printer():
        agent = Agent("printer", slots=1)

        @agent.capability("print")
        async def print_page(context: TaskContext, page: int) -> int:
            started.append((context.agent, page))
            return context.attempt

        return agent

    chosen, other = printer(), printer()
    async with working(mesh, chosen, other):
        await pause(mesh, chosen, "print")
        tasks = [await mesh.enqueue("print", page=page, to=chosen.serving.id) for page in range(8)]
        await all_delayed(tasks)
        assert (started, (await tasks[0].record()).error) == ([], "its capability is paused")
        await mesh.resume("print")
        assert await mesh.results(tasks, timeout=30) == [1] * 8
        assert (await tasks[0].record()).error == ""
        assert started == [(chosen.serving.id, page) for page in range(8)]


async def test_a_held_task_has_not_started(mesh):
    agent = Agent("search")
    agent.capability("reindex")(lambda: None)
    options = {"affinity": "ada", "unique": Unique("ada", until="started")}
    async with working(mesh, agent):
        await pause(mesh, agent, "reindex")
        first = await mesh.enqueue("reindex", **options)
        await all_delayed([first])
        assert (await mesh.enqueue("reindex", **options)).id == first.id
        await mesh.resume("reindex")
        await first.result(30)


class Model:
    pass


@pytest.mark.sharded
async def test_a_pause_holds_the_tasks_that_already_wait_for_a_turn(mesh):
    agent, gate, started = Agent("gpu"), asyncio.Event(), []

    @agent.lifespan(at_once=1)
    async def model() -> AsyncIterator[Model]:
        yield Model()

    @agent.capability("embed")
    async def embed(n: int, model: Model = injected) -> int:
        started.append(n)
        await gate.wait()
        return n

    async with working(mesh, agent):
        first = await mesh.enqueue("embed", n=0, affinity="ada")
        await eventually(lambda: started)
        waiting = [await mesh.enqueue("embed", n=n, affinity="ada") for n in (1, 2, 3)]
        await eventually(lambda: agent.serving.parts.task_executor.routed.slots.running == 4)
        await pause(mesh, agent, "embed")
        gate.set()
        assert await first.result(30) == 0
        await all_delayed(waiting)
        assert started == [0]
        await mesh.resume("embed")
        assert await mesh.results(waiting, timeout=30) == [1, 2, 3]
