"""Every reader of stream entries ignores the fields that a later release may add, whose names start with `~`."""

import logging

import pytest

from streammesh import Agent, Message, Retry, TaskContext
from tests.support.eventually import eventually

ENTRY = ("payload", "{}", "tenant", "acme", "~later", "1")
HEADERS = {"tenant": "acme"}


@pytest.fixture
async def seen(serve, caplog):
    """The headers of each handler's call, and then those of the task that it starts."""
    agent, found = Agent("reader"), []
    agent.limit("model", concurrency=1)

    async def note(work: TaskContext | Message) -> None:
        started = await work.mesh.enqueue("unserved")
        found.extend([dict(work.headers), dict((await started.record()).headers)])

    async def work(ctx: TaskContext) -> None:
        await note(ctx)
        if ctx.attempt == 1:
            raise Retry(0)

    async def hear(message: Message) -> None:
        await note(message)

    agent.capability("plain")(work)
    agent.capability("limited", limits=["model"])(work)
    agent.on("news")(hear)

    @agent.topic("news")
    @agent.capability("read")
    async def read(ctx: TaskContext) -> None:
        await note(ctx)

    await serve(agent)
    yield found
    assert [record.getMessage() for record in caplog.get_records("call") if record.levelno > logging.INFO] == []


@pytest.mark.leaves_work
@pytest.mark.parametrize("mesh", [3], indirect=True)
@pytest.mark.parametrize("capability", ["plain", "limited"])
async def test_a_task_ignores_the_field_in_each_attempt(mesh, seen, capability):
    id = next(id for n in range(99) if mesh.keys.shard_of(id := f"task-{n}"))
    await mesh.store.command("XADD", mesh.keys.tasks(capability, shard=mesh.keys.shard_of(id)), "*", "id", id, *ENTRY)
    await eventually(lambda: len(seen) == 4)
    assert seen == [HEADERS] * 4
    await mesh.task(id).result(30)
    assert (await mesh.task(id).record()).headers == HEADERS


async def test_a_subscription_ignores_the_field(mesh):
    await mesh.store.command("XADD", mesh.keys.topic("news"), "*", *ENTRY)
    async with mesh.subscribe("news", start="0") as messages:
        assert (await anext(messages)).headers == HEADERS


@pytest.mark.parametrize("stream", ["mail", "topic"])
async def test_a_message_ignores_the_field(mesh, seen, stream):
    [agent] = await mesh.agents()
    key = mesh.keys.mail(agent.id) if stream == "mail" else mesh.keys.topic("news")
    await mesh.store.command("XADD", key, "*", "id", "m1", "type", "news", *ENTRY)
    await eventually(lambda: seen)
    assert seen == [HEADERS] * 2
