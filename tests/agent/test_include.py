"""`include`: each declaration gets the resource of its nearest agent, and a shared agent counts once."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass
from itertools import permutations

import pytest

from streammesh import Agent, Ballot, Message, Run, Work, injected
from streammesh.errors import ConfigError, RemoteError, TooFewAnswers
from streammesh.runtime.resource_use import current_use
from streammesh.testing import working
from tests.support.eventually import eventually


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


@dataclass
class Release:
    version: int


def panel(declare, roles=("legal", "risk"), pool=True):
    host = Agent("panel")
    for role in roles:
        declare(agent := team(role, pool=True) if pool else Agent(role))
        host.include(agent)
    return host


async def test_roles_share_a_function_with_their_own_resources(mesh):
    def decide(ballot: Ballot, pool: Pool = injected) -> str:
        return pool.database

    def name(message: Message, pool: Pool = injected) -> str:
        return pool.database

    def declare(agent):
        agent.votes()(decide)
        agent.on("name")(name)
        agent.on(f"name-{agent.name}")(name)

    roles = ["legal", "risk"]
    async with working(mesh, panel(declare)):
        assert (await mesh.vote("Who?", roles, roles=roles)).choices == {role: (role,) for role in roles}
        assert [await mesh.request(f"name-{role}") for role in roles] == roles
        with pytest.raises(RemoteError, match="ask them with roles="):
            await mesh.request("name")
        with pytest.raises(TooFewAnswers, match="ask them with roles="):
            await mesh.collect("name")


@pytest.mark.parametrize("only", [None, {"legal"}])
async def test_each_role_gets_a_broadcast_typed_and_in_a_message_thread(mesh, caplog, only):
    seen, together = [], threading.Barrier(2, timeout=30)

    def reload(message: Message[Release], pool: Pool = injected) -> None:
        together.wait()
        seen.append((pool.database, message.payload, "messages" in threading.current_thread().name))

    host = panel(lambda agent: agent.on("reload", retries=1)(reload))
    host._pool = only
    async with working(mesh, host):
        await mesh.broadcast("reload", {"version": 2})
        await eventually(lambda: len(seen) == 2)
    assert sorted(seen) == [("legal", Release(2), True), ("risk", Release(2), True)]
    assert only or caplog.text.count("ignores retries=") == 1


@pytest.mark.leaves_work
async def test_a_failing_role_keeps_no_other_from_its_message(mesh, caplog):
    seen = []

    def declare(agent):
        @agent.on("reload")
        async def reload(message: Message) -> None:
            seen.append(message.payload.pop())
            if agent.name != "risk":
                raise OSError(f"{agent.name} has no weights")

    async with working(mesh, panel(declare, ("legal", "risk", "sales"))):
        await mesh.send("panel", "reload", ["v2"])
        await eventually(lambda: all(f"{role} has no weights" in caplog.text for role in ("legal", "sales")))
    assert seen == ["v2"] * 3


async def test_roles_with_the_same_function_and_resources_act_as_one(mesh):
    seen = []

    async def reload(message: Message) -> int:
        seen.append(message.payload)
        return len(seen)

    async def workflow(run: Run, message: Message) -> None:
        seen.append("workflow")

    host, boss = panel(lambda agent: agent.on("reload")(reload)), Agent("boss")
    boss.on("reload")(workflow)
    host.include(boss)
    async with working(mesh, host):
        await mesh.broadcast("reload", "all")
        await eventually(lambda: seen)
        assert await mesh.request("reload", "one") == 2


async def test_a_shared_function_answers_a_request_if_its_roles_share_a_lifespan_function(mesh):
    async def load() -> AsyncIterator[Pool]:
        yield Pool("shared")

    def name(message: Message, pool: Pool = injected) -> str:
        return pool.database

    async with working(mesh, panel(lambda agent: (agent.lifespan(load), agent.on("name")(name)), pool=False)):
        assert await mesh.request("name") == "shared"


async def test_a_handler_with_a_typed_payload_takes_its_turn(mesh):
    agent = Agent("gpu")

    @agent.lifespan(at_once=1)
    async def load() -> AsyncIterator[Pool]:
        yield Pool("gpu")

    @agent.on("reload")
    async def reload(message: Message[Release], pool: Pool) -> bool:
        [turns] = current_use.get().turns
        return turns.busy

    async with working(mesh, agent):
        assert await mesh.request("reload", {"version": 2}) is True


async def test_only_slots_that_were_given_and_are_ignored_cause_a_warning(mesh, caplog):
    host, middle = Agent("panel", slots=4), Agent("default")
    middle.include(Agent("nested", slots=1))
    for other in (middle, Agent("same", slots=4), Agent("given", slots=32)):
        host.include(other)
    host.on("quote")(lambda message: 1)
    async with working(mesh, host):
        warnings = [message for message in caplog.messages if "ignores slots" in message]
    assert [message.split("'")[3] for message in warnings] == ["given", "nested"]
    assert "at_once" in warnings[0]
