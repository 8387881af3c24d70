"""Listing tasks, newest first, by state, capability, header and enqueue time."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from streammesh import Agent, Mesh, TaskContext
from streammesh.errors import InvalidPayload, MeshError
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def printer(go_on: asyncio.Event) -> Agent:
    agent = Agent("printer", slots=1)

    @agent.capability("print")
    async def print_(ctx: TaskContext, page: int) -> int:
        if page < 0:
            raise ValueError("no such page")
        ctx.progress(page)
        if page:
            await go_on.wait()
        return page

    return agent


async def test_tasks_are_listed_newest_first_with_every_filter(mesh: Mesh, serve: Serve) -> None:
    go_on = asyncio.Event()
    agent = printer(go_on)
    await serve(agent)
    done = await mesh.enqueue("print", {"page": 0}, id="done", headers={"user": "ada", "app": "web"})
    await done.result(10)
    failed = await mesh.enqueue("print", {"page": -1}, id="failed", headers={"user": "bob"})
    with pytest.raises(Exception, match="no such page"):
        await failed.result(10)
    running = await mesh.enqueue("print", {"page": 5}, id="running", headers={"user": "ada"})
    async for record in running.watch():
        if record.progress:
            break
    await mesh.enqueue("print", {"page": 0}, id="queued")
    # Tasks of one millisecond have no order.
    then = datetime.now(UTC) + timedelta(milliseconds=1)
    await eventually(lambda: datetime.now(UTC) > then)
    later = await mesh.enqueue("bind", {}, id="later", delay=3600, headers={"user": "ada"})

    async def ids(**options: object) -> list[str]:
        return [record.id for record in await mesh.tasks(**options)]  # type: ignore[arg-type]

    assert await ids() == ["later", "queued", "running", "failed", "done"]
    assert await ids(limit=2) == ["later", "queued"]
    assert await ids(state="open") == ["later", "queued", "running"]
    assert await ids(state=("dead", "succeeded")) == ["failed", "done"]
    assert await ids(capability="bind") == ["later"]
    assert await ids(capability=agent.handlers["print"].function, state="queued") == ["queued"]
    assert await ids(header={"user": "ada"}) == ["later", "running", "done"]
    assert await ids(header={"user": "ada", "app": "web"}) == ["done"]
    assert await ids(header={"user": "ada"}, state="open", limit=1) == ["later"]
    assert await ids(since=datetime.fromisoformat((await running.record()).fields["enqueued_at"])) == [
        "later",
        "queued",
        "running",
    ]
    assert await ids(since=datetime.now(UTC) + timedelta(hours=1)) == []
    (one,) = await mesh.tasks("running")
    assert (one.state, one.capability, one.progress) == ("running", "print", {"done": 5})
    go_on.set()
    await later.cancel()
    await mesh.task("queued").result(10)


async def test_invalid_filter_raises_invalid_payload(mesh: Mesh) -> None:
    with pytest.raises(InvalidPayload, match=r"'done' is not a task state; expected one of: queued"):
        await mesh.tasks("done")
    with pytest.raises(InvalidPayload, match="no time zone"):
        await mesh.tasks(since=datetime(2026, 1, 1))  # noqa: DTZ001
    with pytest.raises(InvalidPayload, match="limit=0"):
        await mesh.tasks(limit=0)
    with pytest.raises(InvalidPayload, match="expected a dict"):
        await mesh.tasks(header="user=ada")  # type: ignore[arg-type]


@pytest.mark.leaves_work
async def test_reading_the_payload_of_a_listed_task_raises_an_error_that_suggests_the_record_method(mesh: Mesh) -> None:
    task = await mesh.enqueue("read", {"page": 7}, headers={"user": "ada"})
    (listed,) = await mesh.tasks()
    for name in ("payload", "result", "headers"):
        with pytest.raises(MeshError, match=f"omits the payload.*mesh.task.'{task.id}'..record"):
            getattr(listed, name)
    whole = await task.record()
    assert (whole.payload, whole.result, whole.headers) == ({"page": 7}, None, {"user": "ada"})
