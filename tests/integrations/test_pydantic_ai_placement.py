"""Where an output function runs depends on the objects that it reads, or on its declaration."""

from importlib import import_module
from operator import attrgetter
from types import SimpleNamespace
from typing import cast

import pydantic
import pytest

import streammesh
from streammesh import current_run
from streammesh.errors import ConfigError, StepFailed
from tests.integrations.both_ways import State, both_ways, effects, places, probe

pytestmark = pytest.mark.full
agent = None


class Ticket(pydantic.BaseModel):
    agent: str
    current_run: str


def agent_of(holder, other=None):
    return holder.agent


def through_an_alias(ctx, ticket):
    deps, _ = ctx.deps or None, ctx.usage
    return deps.agent


@pytest.fixture
def placement(apps, monkeypatch):
    monkeypatch.setitem(globals(), "agent", apps.durable("test"))
    return import_module("streammesh.integrations.pydantic_ai.placement")


def test_only_a_function_that_reads_the_run_or_a_durable_agent_needs_the_workflow(apps, placement):
    ai, team, services = apps.pydantic_ai, SimpleNamespace(agent=agent, name=""), {"llm": agent, "db": 1}
    ctx = ai.RunContext(deps=team, model=agent.model, usage=ai.RunUsage())

    class Desk:
        expert = agent

        def answer(self, ticket):
            return self.consult()

        def consult(self):
            return self.expert.run()

    steps = [
        lambda ticket: (ticket.agent, ticket.current_run),
        lambda ctx, ticket: (ctx.deps.name, team.name, ticket.agent),
        lambda ticket: [one.agent for one in [ticket]],
        lambda ctx, ticket: agent_of(ticket, ctx.deps),
        lambda ticket: services["db"],
    ]
    workflow_code = [
        lambda ticket: [agent.run(line) for line in ticket],
        lambda ticket: team.agent.run(),
        lambda ticket: services["llm"].run(),
        lambda ticket: services[ticket.agent].run(),
        lambda ticket: services.get("llm"),
        lambda ticket: streammesh.current_run(),
        lambda ctx, ticket: ctx.deps.agent.run(),
        lambda ctx, ticket: agent_of(ctx.deps, ticket),
        lambda ctx, ticket: agent_of(other=str(ticket), holder=ctx.deps),
        lambda ctx, ticket: cast(SimpleNamespace, ctx.deps).agent.run(),
        lambda ctx, ticket: attrgetter("deps")(ctx).agent.run(),
        lambda ticket: Desk().expert.run(),
        # A loop variable could be any object that was read before it, so this needs @runs_in("step").
        lambda ctx, ticket: [(ctx.deps, item.agent) for item in [ticket]],
        through_an_alias,
        Desk().answer,
    ]
    for function in steps + workflow_code:
        found = placement.needs_workflow(function, {"ticket": None}, ctx)
        assert found == (function in workflow_code), function.__code__.co_firstlineno


@pytest.mark.parametrize("place", [None, "step", "workflow"])
async def test_output_function_runs_where_it_is_declared(placement, mesh, caplog, place):
    async def file(ticket: Ticket) -> str:
        return probe(State(), ticket.agent)

    async def sign(ticket: Ticket) -> str:
        return probe(State(), agent.name)

    function = placement.runs_in(place)(sign if place == "step" else file) if place else file

    async def flow(run):
        return (await agent.run("x", output_type=function)).output

    await both_ways(mesh, flow)
    assert (places, len(effects)) == ({place or "step"}, place != "workflow")
    assert "output function" not in caplog.text


async def test_declared_step_that_uses_the_run_fails_instead_of_running_again(placement, mesh):
    @placement.runs_in("step")
    async def file(ticket: Ticket) -> str:
        effects.append("filed")
        return str(current_run().uuid())

    async def flow(run):
        with pytest.raises((StepFailed, AttributeError)):
            await agent.run("x", output_type=file)

    await both_ways(mesh, flow)
    assert effects == ["filed"]
    with pytest.raises(ConfigError):
        placement.runs_in(file)
