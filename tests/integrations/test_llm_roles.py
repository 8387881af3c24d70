"""An LLM agent that answers for a role."""

import pytest

from streammesh import Agent, Ballot, Message, Run
from streammesh.integrations.llm import warn_once
from streammesh.testing import working
from tests.integrations.both_ways import both_ways, effects

pytestmark = pytest.mark.full


async def test_durable_agent_warns_once_and_only_in_a_plain_role(mesh, apps, caplog):
    warn_once._warn.cache_clear()
    llm, legal, risk = apps.durable(apps.scripted()), Agent("legal"), Agent("risk")

    @legal.votes()
    @legal.on("review")
    async def plain(request: Ballot | Message) -> str:
        await llm.run("Sign?")
        return "yes"

    @risk.votes()
    async def durable(run: Run, ballot: Ballot) -> str:
        return await plain(ballot)

    @risk.capability("draft")
    async def draft() -> None:
        await llm.run("Draft")

    async with working(mesh, legal, risk):
        await mesh.call("draft")
        for _ in range(2):
            assert (await mesh.vote("Sign?", ["yes", "no"], roles=["legal", "risk"], quorum=2)).winner == "yes"
            assert (await mesh.collect("review", roles=["legal"])).responses == (("legal", "yes"),)
    voting, answering = (message for message in caplog.messages if "is not durable in the role" in message)
    assert "'legal'" in voting
    assert "async def f(run: Run, ballot: Ballot)" in voting
    assert "async def f(run: Run, message: Message)" in answering


async def test_role_that_is_a_workflow_asks_for_an_approval_and_repeats_no_call(mesh, framework):
    def sign() -> str:
        effects.append("sign")
        return "yes"

    legal = Agent("legal")
    tools = [framework.tool(sign, approval=True)]
    chat = framework.flow([[("sign", {})]], tools, on_request=lambda _: effects.append("request"))

    @legal.votes()
    async def vote(run: Run, ballot: Ballot) -> str:
        return (await chat(run))["output"]

    async def flow(run):
        return (await run.vote("Sign?", ["yes", "no"], roles=["legal"])).require()

    assert await both_ways(mesh, flow, legal) == "yes"
    assert effects == ["request", "sign", "request"]
