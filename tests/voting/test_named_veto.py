"""With ``veto={"rules": "deny"}``, "deny" wins if the role "rules" chooses it, and nothing else wins without it."""

import asyncio
from enum import StrEnum

import pytest

from streammesh import Agent, Ballot, Run, Veto, sync
from streammesh.errors import InvalidVote, RunFailed, VoteConflict
from streammesh.testing import run_until_idle, working
from streammesh.voting.motion import Motion
from tests.support.eventually import eventually
from tests.voting.generated_votes import play

OPTIONS, ROLES, VETO = ["pay", "deny", "hold"], ["a", "b", "c", "rules"], {"rules": "deny"}
FAILS = "invalid HTTP 429"
on_shards = pytest.mark.parametrize("mesh", [1, 4], indirect=True)


@pytest.mark.parametrize(
    ("experts", "holder", "rules", "winner", "reason"),
    [
        ("111", "2", {}, "deny", "veto rules"),
        ("111", "veto 1", {}, "deny", "veto rules"),
        ("111", "2", {"method": "unanimity"}, "deny", "veto rules"),
        ("", "2", {}, "deny", "veto rules"),
        ([FAILS] * 3, "2", {}, "deny", "veto rules"),
        ("111", "1 2", {"method": "approval"}, "deny", "veto rules"),
        ("111", "2 1", {"method": "ranked"}, "deny", "veto rules"),
        ("111", "1 2", {"method": "ranked"}, "pay", "all"),
        ("111", "abstain", {}, "pay", "all"),
        ("111", "3", {}, "pay", "all"),
        (["1", "1", FAILS], "1", {}, "pay", "all"),
        (["1", "1", "veto 1"], "1", {}, "pay", "all"),
        ("111", FAILS, {}, None, "missing ballots"),
        ("111", "veto 2", {}, None, "missing ballots"),
        ("111", FAILS, {"quorum": 2}, None, "missing ballots"),
        ("111", None, {"missing": "ignore"}, None, "missing ballots"),
        ("222", None, {}, "deny", "early"),
    ],
    ids=str,
)
async def test_the_holder_answers_last(mesh, experts, holder, rules, winner, reason):
    id = await mesh.votes.open_for_roles(Motion.make("Pay?", OPTIONS, veto=VETO, deadline=3600, **rules), ROLES)
    await play(mesh, id, [[*zip(ROLES, experts, strict=False), *([("rules", holder)] if holder else [])]])
    recount = await mesh.votes.recount(id)
    assert (recount.record.winner, recount.record.reason, recount.agrees) == (winner, reason, True)


@pytest.mark.parametrize(
    ("rules", "state"), [({}, "decided"), ({"hear_all": True}, "open"), ({"change": "last"}, "open")], ids=str
)
async def test_a_veto_closes_the_vote_unless_the_caller_wants_further_ballots(mesh, rules, state):
    id = await mesh.votes.open_for_roles(Motion.make("Pay?", OPTIONS, veto=VETO, **rules), ROLES)
    assert (await mesh.votes.choose(id, "rules", "deny")).state == state
    await play(mesh, id, [[(role, "1") for role in "abc"]])
    assert (await mesh.votes.decision(id)).winner == "deny"


def claims(choices):
    """Each role returns its entry of ``choices``, raises it, or waits for it."""
    host, asked = Agent("claims", grace=0.05), []

    async def decide(ballot: Ballot):
        asked.append(ballot.voter)
        choice = choices.get(ballot.voter, "pay")
        if isinstance(choice, Exception):
            raise choice
        return await choice() if callable(choice) else choice

    for role in ROLES:
        (agent := Agent(role)).votes()(decide)
        host.include(agent)

    @host.workflow("review")
    async def review(run: Run) -> list:
        decision = await run.vote("Pay?", OPTIONS, roles=ROLES, veto=VETO)
        return [decision.require(), decision.reason, decision.choices["rules"]]

    return host, asked


@on_shards
async def test_a_failed_holder_fails_the_run_and_its_veto_decides_the_retry(mesh):
    choices = {"rules": ConnectionError("HTTP 429")}
    host, asked = claims(choices)
    run = await mesh.start("review")
    await run_until_idle(mesh, host)
    with pytest.raises(RunFailed, match=r"missing ballots.*rules: ConnectionError"):
        await run.result(0)
    choices["rules"] = Veto("pay")
    await run.retry()
    await run_until_idle(mesh, host)
    assert await run.result(0) == ["deny", "veto rules", ["deny"]]
    assert sorted(asked) == [*ROLES, "rules"]


@on_shards
async def test_a_veto_does_not_wait_for_a_running_role_when_the_quorum_is_lost(mesh):
    async def two_have_failed():
        ((id, _),) = await mesh.votes.listed()
        return len((await mesh.votes.record(id)).ballots) == 2

    async def after_the_failures():
        await eventually(two_have_failed)
        return "deny"

    choices = {"a": ValueError(), "b": ValueError(), "c": asyncio.Event().wait, "rules": after_the_failures}
    async with working(mesh, claims(choices)[0]):
        assert await (await mesh.start("review")).result(30) == ["deny", "veto rules", ["deny"]]


@on_shards
async def test_both_clients_take_a_named_veto(mesh):
    Option = StrEnum("Option", OPTIONS)

    def in_a_thread():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            return client.vote("Pay?", [*Option], roles=ROLES, veto={"rules": Option.deny})

    async with working(mesh, claims({"rules": {"choice": "deny", "reason": "expired"}})[0]):
        decisions = (
            await mesh.vote("Pay?", OPTIONS, roles=ROLES, veto=VETO, id="v"),
            await asyncio.to_thread(in_a_thread),
        )
        with pytest.raises(VoteConflict):
            await mesh.vote("Pay?", OPTIONS, roles=ROLES, id="v")
    for decision in decisions:
        assert (decision.outcome, decision.require()) == ("decided", "deny")
        assert decision.replies["rules"]["reason"] == "expired"


@pytest.mark.parametrize(
    ("rules", "error"),
    [
        ({"veto": ["rules"]}, "expected True, False or a dict from roles"),
        ({"veto": "rules"}, "expected True, False or a dict from roles"),
        ({"veto": {1: "deny"}}, "expected True, False or a dict from roles"),
        ({"veto": {"rules": "Deny"}}, "give 'rules' the option that wins if it vetoes, one of .'pay', 'deny'"),
        ({"veto": {"rules": ["deny"]}}, "give 'rules' the option"),
        ({"veto": {"deny": "rules"}}, "give 'deny' the option"),
        ({"veto": {"rules": "deny", "a": "hold"}}, "give every role the same option"),
        ({"veto": {"legal": "deny"}}, "names 'legal', which is not in roles=; expected: a, b, c, rules"),
        ({"veto": VETO, "barred": {"rules": ["deny"]}}, "barred= keeps 'rules' from choosing that option"),
    ],
    ids=str,
)
async def test_an_invalid_veto_opens_no_vote(mesh, rules, error):
    with pytest.raises(InvalidVote, match=error):
        await mesh.vote("Pay?", OPTIONS, roles=ROLES, **rules)
    assert await mesh.votes.listed() == []


async def test_a_process_cannot_hold_a_named_veto(mesh):
    with pytest.raises(InvalidVote, match="needs roles="):
        await mesh.votes.open(Motion.make("Pay?", OPTIONS, veto=VETO), {"rules": 1})
