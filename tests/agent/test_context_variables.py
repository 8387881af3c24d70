"""Work that has waited for other work sees the context variables of its own middleware."""

import asyncio
from contextvars import ContextVar

import pytest

from streammesh import Agent, Run, injected
from streammesh.testing import working

tenant = ContextVar("tenant", default=None)


class Model: ...


def make_agent():
    agent = Agent("importer", slots=3)
    agent.limit("one", concurrency=1)

    @agent.around
    async def restore_tenant(work):
        # An inherited value would win.
        tenant.set(tenant.get() or work.headers["tenant"])
        yield

    @agent.lifespan(at_once=1)
    async def load():
        yield Model()

    @agent.batch("async-batch", by="key", size=3, at_once=1)
    async def async_batch(rows: list[dict]) -> list[str]:
        await asyncio.sleep(0)
        return [tenant.get()] * len(rows)

    @agent.batch("def-batch", by="key", size=3)
    def def_batch(rows: list[dict], model: Model = injected) -> list[str]:
        return [tenant.get()] * len(rows)

    def in_turn(model: Model = injected) -> str:
        return tenant.get()

    @agent.workflow("step")
    async def step(run: Run) -> str:
        return await run.step(in_turn)

    agent.capability("turn")(in_turn)
    agent.capability("thread")(lambda: tenant.get())
    agent.capability("limited", limits=["one"])(lambda: tenant.get())
    return agent


@pytest.mark.parametrize("kind", ["async-batch", "def-batch", "turn", "thread", "limited", "step"])
async def test_queued_work_runs_as_its_own_tenant(mesh, kind):
    send, tenants = mesh.start if kind == "step" else mesh.enqueue, [f"t{number % 10}" for number in range(60)]
    handles = [await send(kind, {}, key=name, headers={"tenant": name}) for name in tenants]
    async with working(mesh, make_agent()):
        assert [await handle.result(timeout=30) for handle in handles] == tenants
