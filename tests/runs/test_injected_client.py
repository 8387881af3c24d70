"""``mesh: Mesh = injected`` needs no lifespan, and a step can use it on a child that its run has just started."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Mesh, Message, Run, injected
from streammesh.errors import ConfigError, RunFailed
from streammesh.testing import run_until_idle


async def namespace_of(mesh: Mesh = injected) -> str:
    return mesh.namespace


def isolated(mesh: Mesh = injected) -> None: ...


@pytest.mark.sharded
@pytest.mark.parametrize("yields", [False, True])
async def test_a_step_signals_a_named_child_that_is_awaited_later(mesh, serve, yields):
    agent = Agent("family")

    @agent.workflow("kid")
    async def kid(run: Run) -> str:
        return await run.signal("go")

    async def wake(id: str, mesh: Mesh = injected) -> None:
        await mesh.run(id).signal("go", "awake")

    @agent.workflow("parent")
    async def parent(run: Run) -> str:
        child = asyncio.create_task(run.child(kid.with_options(id="k")))
        if yields:
            await asyncio.sleep(0)
        await run.step(wake, f"{run.id}:k")
        return await child

    await serve(agent)
    assert [await (await mesh.start(parent)).result(30) for _ in range(5)] == ["awake"] * 5
    assert await mesh.results(await mesh.start_many(parent, [{}] * 30), timeout=30) == ["awake"] * 30


async def test_tasks_and_message_handlers_get_the_client_too(mesh, serve):
    agent = Agent("shop")
    agent.capability("where")(namespace_of)

    @agent.on("where")
    async def answer(message: Message, client: Mesh = injected) -> str:
        return client.namespace

    await serve(agent)
    assert await mesh.call("where", timeout=30) == mesh.namespace
    assert await mesh.request("where", to="shop", timeout=30) == mesh.namespace


async def test_a_client_that_a_lifespan_yields_takes_precedence(mesh):
    agent = Agent("shop")

    @agent.lifespan
    async def other_mesh() -> AsyncIterator[Mesh]:
        async with Mesh.connect(mesh.url, namespace=f"{mesh.namespace}-other") as other:
            yield other

    @agent.workflow("where")
    async def where(run: Run) -> list[str]:
        def in_a_thread(other: Mesh = injected) -> str:
            return other.namespace

        return [await run.step(namespace_of), await run.step(in_a_thread)]

    run = await mesh.start(where)
    await run_until_idle(mesh, agent)
    assert await run.result(30) == [f"{mesh.namespace}-other"] * 2


async def test_a_def_step_fails_instead_of_dropping_its_calls(mesh):
    agent = Agent("shop")

    def wake(mesh: Mesh = injected) -> None:
        mesh.run("other").signal("go")

    @agent.workflow("sender")
    async def sender(run: Run) -> None:
        await run.step(wake)

    run = await mesh.start(sender)
    await run_until_idle(mesh, agent)
    with pytest.raises(RunFailed, match=r"ConfigError.*make it an async def"):
        await run.result(30)


async def test_a_worker_process_has_no_client(mesh):
    agent = Agent("shop")
    agent.capability("isolated", isolation="process")(isolated)
    with pytest.raises(ConfigError, match="needs mesh"):
        await agent.serve(mesh, burst=True)
