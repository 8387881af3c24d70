"""A task has one idempotency key in all its attempts, and shares it with no other work."""

from __future__ import annotations

import asyncio
import re
from contextvars import copy_context
from hashlib import sha256

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, idempotency_key
from streammesh.errors import ConfigError, TaskDead
from streammesh.testing import assert_replays, run_until_idle
from streammesh.wire.names import new_id
from streammesh.wire.work_key import current_attempt
from tests.support.eventually import eventually

pytestmark = pytest.mark.sharded


def note(path):
    """Append the key to a file, and fail the first time."""
    assert not current_attempt().transactions
    current_attempt().transactions.add("credit")
    with open(path, "a") as file:
        first = not file.tell()
        print(idempotency_key(), file=file)
    if first:
        raise ConnectionError("the reply was lost")


def refund(path):
    note(path)


async def note_async(path):
    await asyncio.create_task(asyncio.to_thread(note, path))
    assert current_attempt().transactions == {"credit"}


async def note_in_executor(path):
    await asyncio.get_running_loop().run_in_executor(None, note, path)


def note_on_loop(ctx: TaskContext, path):
    ctx.run(note_async(path))


def note_in_generator(path):
    yield "started"
    note(path)


async def note_in_async_generator(path):
    yield "started"
    note(path)


async def test_every_kind_of_handler_and_step_keeps_its_key_in_the_next_attempt(mesh, serve, tmp_path):
    agent = Agent("bank")
    handlers = note, note_async, note_in_executor, note_on_loop, note_in_generator, note_in_async_generator
    names = [handler.__name__ for handler in handlers]
    for handler in handlers:
        agent.capability(handler.__name__, retries=1)(handler)
    for handler in (note, note_async, note_in_executor, note_in_generator):
        names.append(f"isolated_{handler.__name__}")
        agent.capability(names[-1], retries=1, isolation="process")(handler)

    @agent.workflow("flow")
    async def flow(run: Run):
        async with run.saga() as saga:
            await run.step(note, f"{tmp_path}/thread", retries=1)
            await run.step(note_async, f"{tmp_path}/async", retries=1)
            saga.undo(refund, f"{tmp_path}/compensation", retries=1)
            assert await saga.back() == []

    await serve(agent)
    run = await mesh.start("flow")
    await asyncio.gather(run.result(), *(mesh.call(name, path=f"{tmp_path}/{name}") for name in names))
    keys = [path.read_text().split() for path in tmp_path.iterdir()]
    assert all(first == second and re.fullmatch("[0-9a-f]{32}", first) for first, second in keys)
    assert len({first for first, _ in keys}) == len(names) + 3


def failing_agent(keys, limited=False):
    agent = Agent("bank")
    agent.limit("slots", concurrency=1)

    @agent.capability("charge", retries=0, limits=["slots"] if limited else [])
    async def charge():
        keys.append(idempotency_key())
        raise ConnectionError("the reply was lost")

    return agent


async def fails(task):
    with pytest.raises(TaskDead):
        await task.result()


@pytest.mark.parametrize("how", ["plain", "delayed", "headers", "limited", "raw"])
async def test_retries_and_replays_keep_the_key_and_a_reused_id_gets_another(mesh, serve, how):
    await serve(failing_agent(keys := [], limited=how == "limited"))
    shard = mesh.keys.shards - 1
    # The ID looks generated. In a mesh with several shards, a limited task with this ID is forwarded.
    task = mesh.task(id := mesh.keys.new_id(shard))
    for _ in range(2):
        if how == "raw":
            stream = mesh.keys.tasks("charge", "normal", shard)
            await mesh.store.command("XADD", stream, "*", "id", id, "payload", "{}", "at", "2026-01-01T00:00:00.000Z")
            await eventually(lambda: mesh.store.command("EXISTS", mesh.keys.task(id)))
        else:
            options = {"delayed": {"delay": 0.01}, "headers": {"headers": {"tenant": "acme"}}}.get(how, {})
            await mesh.enqueue("charge", id=id, **options)
        await fails(task)
        await mesh.store.run("task_retry", [mesh.keys.prefix(shard)], [new_id(), id, "charge", ""])
        await fails(task)
        # The record expires before the dead letter.
        letter = (await task.record()).fields["letter"]
        await mesh.store.command("DEL", mesh.keys.task(id))
        await mesh.store.run("task_retry", [mesh.keys.prefix(shard)], [new_id(), id, "charge", letter])
        await fails(task)
        await mesh.store.command("DEL", mesh.keys.task(id))
    assert keys == [keys[0]] * 3 + [keys[3]] * 3
    assert keys[0] != keys[3]


async def test_a_task_with_an_origin_keeps_its_key_after_its_record_expires_but_not_in_another_mesh(mesh, namespace):
    keys = []
    async with Mesh.connect(f"memory://{namespace}", namespace="other") as other:
        for client, origin in ((mesh, "row-1"), (mesh, "row-1"), (mesh, "row-2"), (other, "row-1")):
            await client.queue.enqueue("charge", {}, id="order-17", origin=origin)
            await run_until_idle(client, failing_agent(keys))
            await client.store.command("DEL", client.keys.task("order-17"))
    assert keys[0] == keys[1]
    assert len(set(keys)) == 3
    # Other systems store keys, so a release must not compute them differently.
    assert keys[3] == sha256(b"other\0task\0charge\0order-17 row-1").hexdigest()[:32]


@pytest.mark.leaves_work
async def test_origin_remains_available_as_a_payload_field(mesh):
    assert (await (await mesh.enqueue("charge", origin="Oslo")).record()).payload == {"origin": "Oslo"}


def refusal():
    with pytest.raises(ConfigError) as caught:
        current_attempt()
    return str(caught.value)


async def test_code_that_is_no_running_task_or_step_has_no_key(mesh, serve):
    agent, contexts = Agent("bank"), []

    @agent.batch("many", size=2, wait=0.01)
    async def many(items: list[dict]) -> list[str]:
        return [refusal() for _ in items]

    @agent.on("ask")
    async def ask(message):
        return refusal()

    async def leak():
        contexts.append(copy_context())

    @agent.capability("leak")
    async def leak_from_task():
        await leak()

    @agent.workflow("flow")
    async def flow(run: Run):
        await run.step(leak)
        await run.call("leak")
        return refusal()

    await serve(agent)
    assert "batch handler" in await mesh.call("many")
    assert "message handler" in await mesh.request("ask")
    run = await mesh.start("flow")
    assert "workflow code" in await run.result()
    assert_replays(agent, await run.history(), id=run.id)
    assert ["has ended" in context.run(refusal) for context in contexts] == [True, True]
    assert current_attempt() is None
    with pytest.raises(ConfigError, match=r"no task or local step is running.*unit test.*monkeypatch"):
        idempotency_key()
