"""`include`: each declaration gets the resource of its nearest agent, and a shared agent counts once."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import permutations

import pytest

from streammesh import Agent, Message, Run, Work, injected
from streammesh.errors import ConfigError
from streammesh.testing import working


class Pool:
    def __init__(self, database):
        self.database = database


class Repository:
    def __init__(self, pool):
        self.pool = pool


def add_pool(agent):
    @agent.lifespan
    async def pool() -> AsyncIterator[Pool]:
        yield Pool(agent.name)


def team(name, *included, pool=False):
    agent = Agent(name)
    for other in included:
        agent.include(other)
    if pool:
        add_pool(agent)

    @agent.capability(name)
    async def database(pool: Pool = injected) -> str:
        return pool.database

    return agent


def in_step(pool: Pool = injected) -> str:
    return pool.database


def full_team(name, seen):
    agent = team(name, pool=True)

    @agent.lifespan
    async def repository(pool: Pool) -> AsyncIterator[Repository]:
        yield Repository(pool)

    @agent.capability(f"{name}.repository")
    def through_repository(repository: Repository) -> str:
        return repository.pool.database

    @agent.batch(f"{name}.batch")
    async def batch(payloads: list[dict], pool: Pool = injected) -> list[str]:
        return [pool.database for _ in payloads]

    @agent.workflow(f"{name}.workflow")
    async def workflow(run: Run) -> str:
        return await run.step(in_step)

    @agent.on(f"{name}.ask")
    async def ask(message: Message, pool: Pool = injected) -> str:
        return pool.database

    @agent.can_handle(name)
    async def can_handle(payload, load, pool: Pool = injected) -> None:
        seen.add((name, pool.database))

    @agent.around
    async def middleware(work: Work, pool: Pool = injected):
        seen.add((name, pool.database))
        yield

    return agent


@pytest.mark.parametrize("order", list(permutations(["billing", "support", None])), ids=str)
async def test_every_kind_of_declaration_gets_its_own_agents_resource(mesh, order):
    seen, both = set(), team("all")
    for name in order:
        both.include(full_team(name, seen)) if name else add_pool(both)
    async with working(mesh, both):
        assert await mesh.call("all") == "all"
        for name in ("billing", "support"):
            for capability in (name, f"{name}.repository", f"{name}.batch"):
                assert await mesh.call(capability) == name
            assert await (await mesh.start(f"{name}.workflow")).result(timeout=30) == name
            assert await mesh.request(f"{name}.ask", to="all", timeout=30) == name
    assert seen == {("billing", "billing"), ("support", "support")}


async def test_a_handler_without_its_own_resource_gets_the_nearest_one(mesh):
    billing = team("billing", team("invoices"), pool=True)
    support = team("support", team("tickets"), team("database", pool=True))
    async with working(mesh, team("all", billing, support, team("reports"), pool=True)):
        found = {name: await mesh.call(name) for name in ("invoices", "support", "tickets", "reports")}
    assert found == {"invoices": "billing", "support": "database", "tickets": "database", "reports": "all"}


@pytest.mark.parametrize("shared", [False, True], ids=["siblings", "two-parents"])
async def test_an_ambiguous_resource_stops_the_start_and_names_both_agents(mesh, shared):
    reports, both = team("reports"), Agent("all")
    included = [reports] if shared else []
    for agent in (team("billing", *included, pool=True), team("support", *included, pool=True), reports):
        both.include(agent)
    with pytest.raises(ConfigError, match=r"capability 'reports' needs a Pool.* 'billing' and 'support'"):
        await both.serve(mesh)


async def test_a_shared_agent_opens_wraps_and_serves_once(mesh):
    seen, shared = [], team("shared", pool=True)

    @shared.lifespan
    async def opened() -> AsyncIterator[None]:
        seen.append("lifespan")
        yield

    @shared.around
    async def middleware(work: Work):
        seen.append("middleware")
        yield

    @shared.around_thread
    def hook(work: Work):
        seen.append("hook")
        yield

    @shared.every(days=1)
    @shared.topic("orders")
    @shared.capability("in-thread")
    def in_thread() -> None: ...

    both = team("all", team("billing", shared), team("support", shared), shared)
    async with working(mesh, both):
        await mesh.call(in_thread)
        assert seen == ["lifespan", "middleware", "hook"]
        assert {await mesh.call(name) for name in ("all", "billing", "support", "shared")} == {"shared"}
    assert len(both.topics) == 1


def test_a_cycle_or_two_handlers_with_one_name_cannot_be_included():
    billing = team("billing")
    support = team("support", billing)
    with pytest.raises(ConfigError, match="would include itself"):
        billing.include(team("all", support))
    with pytest.raises(ConfigError, match="already has a handler for 'billing'"):
        support.include(team("billing"))
