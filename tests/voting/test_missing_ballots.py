"""A failed or silent role does not consent: a winner must hold whatever that role would have chosen."""

import random
from collections import Counter

import pytest

from streammesh import Agent, Ballot, Message, Run, solve
from streammesh.errors import InvalidVote, NoWinner, RunFailed, TooFewAnswers, VoteConflict
from streammesh.testing import run_until_idle, working
from streammesh.voting.motion import METHODS, Motion
from tests.support.eventually import eventually
from tests.support.seeds import seeds
from tests.voting.generated_votes import check_winner, draw, open_case, play

on_shards = pytest.mark.parametrize("mesh", [1, 4], indirect=True)


@on_shards
@pytest.mark.everywhere
@pytest.mark.parametrize("seed", seeds(1, with_slow=10))
async def test_a_winner_holds_for_every_ballot_that_is_missing(mesh, seed):
    chance, seen, methods = random.Random(f"{seed} {mesh.keys.shards}"), Counter(), set()
    for number in range(400):
        case = draw(chance, f"v{number}")
        await open_case(mesh, case)
        await play(mesh, case.id, case.rounds)
        seen[kind := await check_winner(mesh, case)] += 1
        if kind in ("safe", "veto"):
            methods.add(case.rules["method"])
        assert (await mesh.votes.recount(case.id)).agrees, case
    assert min(seen["safe"], seen["blocked"], seen["veto"]) > 15
    assert methods == {*METHODS}


def panel(down=("safety",), topic="default", **choices):
    asked, host = Counter(), Agent("desk")
    for role in ("sales", "finance", "safety"):

        async def decide(ballot: Ballot):
            asked[ballot.voter] += 1
            if ballot.voter in down:
                raise ConnectionError("HTTP 429")
            return choices.get(ballot.voter, "yes")

        async def assess(message: Message, role=role):
            if role in down:
                raise ConnectionError("HTTP 429")
            return role

        (agent := Agent(role)).votes(topic)(decide)
        agent.on("assess")(assess)
        host.include(agent)
    return host, asked


ROLES = ["sales", "finance", "safety"]
HEAVY = {"sales": 1, "finance": 1, "safety": 3}


@pytest.mark.parametrize(
    ("rules", "winner"),
    [
        ({"method": "unanimity"}, None),
        ({"veto": True}, None),
        ({"roles": HEAVY}, None),
        ({}, "yes"),
        ({"missing": "block"}, "yes"),
        ({"method": "unanimity", "quorum": 2}, "yes"),
        ({"method": "unanimity", "quorum": 2, "missing": "block"}, None),
        ({"method": "unanimity", "missing": "ignore"}, "yes"),
        ({"roles": HEAVY, "missing": "ignore"}, "yes"),
    ],
    ids=str,
)
async def test_a_failed_role_blocks_if_it_could_have_decided(mesh, rules, winner):
    async with working(mesh, panel()[0]):
        decision = await mesh.vote("Ship?", ["yes", "no"], **{"roles": ROLES, "hear_all": True} | rules)
    assert (decision.winner, decision.invalid) == (winner, {"safety": "ConnectionError: HTTP 429"})
    assert decision.outcome == ("decided" if winner else "no_quorum")
    assert (await mesh.votes.recount(decision.id)).agrees


@pytest.mark.parametrize(("missing", "winner"), [(None, None), ("ignore", "yes")])
async def test_a_silent_role_blocks_at_the_deadline(mesh, mesh_clock, missing, winner):
    motion = Motion.make("Ship?", ["yes", "no"], veto=True, deadline=3600, missing=missing)
    async with working(mesh, panel(down=())[0]):
        id = await mesh.votes.open_for_roles(motion, [*ROLES, "absent"])

        async def three_have_voted():
            return len((await mesh.votes.record(id)).ballots) == 3

        await eventually(three_have_voted)
        await mesh_clock.jump(hours=2)
        assert (await mesh.votes.decision(id)).winner == winner
    assert (await mesh.votes.recount(id)).agrees


@pytest.mark.sharded
@pytest.mark.parametrize("split", [False, True])
async def test_require_fails_the_run_and_its_retry_asks_the_roles_that_it_needs(mesh, split):
    down = set() if split else {"safety"}
    agent, asked = panel(down, safety="no") if split else panel(down)

    @agent.workflow("release")
    async def release(run: Run) -> str:
        decision = await run.vote("Ship?", ["yes", "no"], roles=ROLES, method="unanimity", hear_all=True)
        await run.sleep(60)
        return decision.require()

    run = await mesh.start("release")
    await run_until_idle(mesh, agent)
    with pytest.raises(RunFailed, match="no_majority" if split else "safety: ConnectionError: HTTP 429") as failure:
        await run.result(0)
    assert failure.value.error_type == "NoWinner"
    down.clear()
    await run.retry()
    await run_until_idle(mesh, agent)
    assert asked == (dict.fromkeys(ROLES, 2) if split else {"sales": 1, "finance": 1, "safety": 2})
    assert split or await run.result(0) == "yes"


async def test_a_client_gets_no_winner_as_an_error(mesh):
    async with working(mesh, panel()[0]):
        decision = await mesh.vote("Ship?", ["yes", "no"], roles=ROLES, veto=True, id="v")
        with pytest.raises(NoWinner, match=r"no_quorum \(missing ballots\); safety: ConnectionError"):
            decision.require()
        with pytest.raises(VoteConflict):
            await mesh.vote("Ship?", ["yes", "no"], roles=ROLES, veto=True, id="v", missing="ignore")
        with pytest.raises(InvalidVote, match="needs roles="):
            await mesh.vote("Ship?", ["yes", "no"], missing="block")
        with pytest.raises(InvalidVote, match="block, ignore"):
            await mesh.vote("Ship?", ["yes", "no"], roles=ROLES, missing="")


@on_shards
@pytest.mark.parametrize(
    ("options", "needed"),
    [({}, 3), ({"timeout": 600}, 3), ({"expected": 2}, 2), ({"at_least": 1}, 0), ({"stall": 600}, 0)],
    ids=str,
)
async def test_a_collection_needs_every_role_unless_the_caller_accepts_fewer(mesh, options, needed):
    agent, _ = panel(down=("finance", "safety"))

    @agent.workflow("survey")
    async def survey(run: Run) -> int:
        return len((await run.collect("assess", roles=ROLES, **options)).responses)

    async with working(mesh, agent):
        run = await mesh.start("survey")
        if needed:
            text = f"of at least {needed} answers came.*HTTP 429"
            with pytest.raises(TooFewAnswers, match=text):
                await mesh.collect("assess", roles=ROLES, **options)
            with pytest.raises(RunFailed, match=text):
                await run.result(30)
        else:
            assert (await mesh.collect("assess", roles=ROLES, **options)).responses == (("sales", "sales"),)
            assert await run.result(30) == 1


@pytest.mark.parametrize(("options", "state"), [({}, "succeeded"), ({"method": "unanimity"}, "failed")], ids=str)
async def test_solve_continues_without_a_failed_role_unless_it_needs_unanimity(mesh, options, state):
    # In a plurality, one ballot and an abstention would not hold against the failed role.
    agent, _ = panel(sales="idea-2", finance=None, topic="solve")
    agent.workflow("solve")(solve)
    run = await mesh.start("solve", problem="?", roles=ROLES, brainstorm="assess", critique=None, **options)
    await run_until_idle(mesh, agent)
    assert (await run.head()).state == state
