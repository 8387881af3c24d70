"""Middleware and thread hooks read the headers of each kind of work."""

from __future__ import annotations

from contextvars import ContextVar

from streammesh import Agent, Run, Work
from streammesh.testing import working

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
