"""A GeneratorExit from a future is an ordinary error, although asyncio would close the awaiting coroutine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import RemoteError, RunFailed, TaskDead
from streammesh.testing import working


def leave() -> None:
    raise GeneratorExit


async def leave_later() -> None:
    leave()


WAYS: dict[str, Callable[[], Awaitable[Any]]] = {
    "thread": lambda: asyncio.to_thread(leave),
    "gather": lambda: asyncio.gather(leave_later()),
    "task": lambda: asyncio.create_task(leave_later()),
}


@pytest.mark.parametrize("place", ["task", "batch", "message", "step"])
@pytest.mark.parametrize("way", WAYS)
async def test_generator_exit_from_an_awaited_future_is_reported_as_a_normal_handler_error(
    mesh: Mesh, place: str, way: str
) -> None:
    agent = Agent("leaving")

    @agent.capability("task")
    async def task() -> None:
        await WAYS[way]()

    @agent.batch("batch", wait=0)
    async def batch(items: list[dict[str, Any]]) -> None:
        await task()

    @agent.on("message")
    async def message(_: Any) -> None:
        await task()

    @agent.workflow("step")
    async def step(run: Run) -> None:
        await run.step(task)

    async with working(mesh, agent):
        if place == "step":
            outcome = (await mesh.start(place)).result(10)
        else:
            outcome = mesh.request(place, timeout=10) if place == "message" else mesh.call(place, timeout=10)
        with pytest.raises((TaskDead, RemoteError, RunFailed), match="GeneratorExit"):
            await outcome
