"""The options of `Agent.on` and `Agent.votes` apply to a role's tasks. Another call of the function warns once."""

from __future__ import annotations

import pytest

from streammesh import Agent, Ballot, Message
from streammesh.testing import working


def pricing(**options):
    agent = Agent("pricing")
    agent.limit("api", concurrency=2)

    @agent.on("quote", **options)
    async def quote(message: Message) -> int:
        return 12

    @agent.votes("deal", **options)
    async def decide(ballot: Ballot) -> str:
        return "yes"

    return agent


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if "without roles=" in record.getMessage()]


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda mesh: mesh.request("quote"), "@agent.on('quote')"),
        (lambda mesh: mesh.collect("quote"), "@agent.on('quote')"),
        (lambda mesh: mesh.vote("Sign?", ["yes", "no"], topic="deal"), "@agent.votes('deal')"),
    ],
    ids=["request", "collect", "vote"],
)
async def test_a_call_of_the_process_warns_once_and_names_the_options(mesh, caplog, call, named):
    async with working(mesh, pricing(timeout=60, retries=1, limits=["api"])):
        await call(mesh)
        await call(mesh)
    (warning,) = warnings(caplog)
    assert named in warning
    assert "ignores limits=, retries=, timeout=;" in warning


async def test_a_role_does_not_warn(mesh, caplog):
    async with working(mesh, pricing(timeout=60)):
        assert (await mesh.collect("quote", roles=["pricing"])).responses == (("pricing", 12),)
        assert await mesh.request("ping")
    assert warnings(caplog) == []


async def test_a_function_without_options_does_not_warn(mesh, caplog):
    async with working(mesh, pricing()):
        assert await mesh.request("quote") == 12
    assert warnings(caplog) == []
