"""Middleware and thread hooks read the headers of each kind of work."""

from __future__ import annotations

from contextvars import ContextVar

import pytest

from streammesh import Agent, Mesh, Run, TaskContext, Work
from streammesh.testing import working
from tests.support.serving import Serve

agent, tenant, thread_tenant = Agent("shop"), ContextVar("tenant", default=None), ContextVar("thread", default=None)


@agent.around
async def restore(work: Work):
    tenant.set(f"{work.kind} {work.headers.get('tenant')}")
    yield


@agent.around_thread
def restore_in_thread(work: Work):
    thread_tenant.set(dict(work.headers))
    yield


@agent.capability("in-thread")
def in_thread() -> list:
    return [tenant.get(), thread_tenant.get()]


@agent.capability("in-process", isolation="process")
def in_process() -> dict:
    return thread_tenant.get()


@agent.batch("in-batch")
def in_batch(payloads: list[dict]) -> list[dict]:
    return [thread_tenant.get() for _ in payloads]


@agent.workflow("report")
async def report(run: Run) -> list:
    await run.sleep(0.01)
    return [tenant.get(), await run.step(in_thread), await run.call(in_thread)]


async def test_hooks_get_the_headers_of_tasks_batches_runs_and_steps(mesh):
    headers = {"tenant": "acme"}
    async with working(mesh, agent):
        assert await mesh.call("in-thread", headers=headers, key="k", deadline=60) == ["task acme", headers]
        assert await mesh.call("in-thread") == ["task None", {}]
        assert await mesh.call("in-process", headers=headers) == headers
        assert await mesh.call("in-batch", headers=headers) == headers
        handle = await mesh.start("report", headers=headers)
        assert await handle.result(timeout=30) == ["run acme", ["step acme", headers], ["task acme", headers]]


@pytest.mark.parametrize("value", ["", "two  words\nü", "a\0b", "x" * 20_000], ids=["empty", "spaces", "nul", "long"])
async def test_headers_of_any_text_arrive_unchanged_alone_and_in_bulk(mesh: Mesh, serve: Serve, value: str) -> None:
    reader, headers = Agent("reader"), {"first": value, "7": "last"}

    @reader.capability("read")
    async def read(context: TaskContext, text: str) -> list:
        return [dict(context.headers), text]

    await serve(reader)
    tasks = await mesh.enqueue_many("read", [{"text": value}] * 2, headers=headers)
    tasks.append(await mesh.enqueue("read", {"text": value}, headers=headers))
    assert await mesh.results(tasks, timeout=30) == [[headers, value]] * 3
