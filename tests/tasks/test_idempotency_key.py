"""A task has one idempotency key in all its attempts, and shares it with no other work."""

from __future__ import annotations

import asyncio
import os
import re
from contextvars import copy_context

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, idempotency_key
from streammesh.errors import ConfigError
from streammesh.testing import assert_replays, run_until_idle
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
    handlers = note, note_async, note_on_loop, note_in_generator, note_in_async_generator
    names = [handler.__name__ for handler in handlers]
    for handler in handlers:
        agent.capability(handler.__name__, retries=1)(handler)
    for handler in (note, note_async, note_in_generator):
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
