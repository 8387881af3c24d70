"""A failed or silent role does not consent: a winner must hold whatever that role would have chosen."""

import itertools
import json
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

import streammesh
from streammesh import Agent, Ballot, Run
from streammesh.errors import InvalidVote, NoWinner, RunFailed, VoteConflict
from streammesh.testing import run_until_idle, working
from streammesh.voting import tally
from streammesh.voting.motion import METHODS, Motion
from streammesh.voting.roles import role_fields
from tests.support.eventually import eventually
from tests.support.seeds import seeds

JUDGE = (Path(streammesh.__file__).parent / "lua/lib/tally.lua").read_text() + (
    "local vote, ballots = cjson.decode(ARGV[1]), cjson.decode(ARGV[2]) local counts = count_ballots(vote, ballots) "
    "local outcome, winner = judge_vote(vote, counts, add_up(vote, counts), ballots, ARGV[3] == '1') "
    "return {outcome or 'open', winner or 0}"
)


def valid_ballots(method, options, veto):
    numbers = [str(number) for number in range(1, options + 1)]
    longest = options if method in ("ranked", "approval") else 1
    lists = [" ".join(chosen) for size in range(1, longest + 1) for chosen in itertools.permutations(numbers, size)]
    return [*lists, "abstain", *(f"veto {number}" for number in numbers if veto)]


@pytest.mark.parametrize("seed", seeds(2, with_slow=20))
async def test_a_winner_holds_for_every_ballot_that_is_missing(redis, seed):
    chance, seen = random.Random(seed), Counter()
    for _ in range(400):
        method, options, veto = chance.choice([*METHODS]), chance.randint(2, 3), chance.random() < 0.2
        weights = {f"r{n}": chance.choice([0, 1, 1, 1, 3]) for n in range(chance.randint(1, 5))} | {"chair": 1}
        rules = {"tie": chance.choice(["no_decision", "priority", "chair:chair"]), "missing": "block"}
        rules["basis"] = chance.choice(["cast", "electorate"])
        motion = Motion.make("?", [*"abc"[:options]], method=method, veto=veto, **rules)
        fields = {name: str(value) for name, value in role_fields(motion, "v", weights).items()} | {"round": "1"}
        possible = valid_ballots(method, options, veto)
        missing = chance.sample([*weights], chance.randint(1, 2))
        ballots = {role: chance.choice(["1", chance.choice(possible)]) for role in weights if role not in missing}
        ballots |= {role: "invalid HTTP 429" for role in missing if chance.random() < 0.5}
        plain, voters, is_late = tally.Rules.of_fields(fields), [*weights.items()], chance.random() < 0.5

        verdict = tally.judge(replace(plain, missing_is_unknown=True), voters, ballots, final=is_late)
        outcome = [verdict.outcome, verdict.winner] if verdict else ["open", 0]
        assert await redis.eval(JUDGE, 0, json.dumps(fields), json.dumps(ballots), int(is_late)) == outcome
        fillings = (dict(zip(missing, late, strict=True)) for late in itertools.product(possible, repeat=len(missing)))
        winners = {tally.judge(plain, voters, ballots | filling).winner for filling in fillings}
        assert not outcome[1] or winners == {outcome[1]}, (fields, ballots)
        seen["winner" if outcome[1] else "in doubt" if len(winners) > 1 else "other"] += 1
    assert min(seen["winner"], seen["in doubt"]) > 20


def panel(down=("safety",), **choices):
    asked, host = Counter(), Agent("desk")
    for role in ("sales", "finance", "safety"):

        async def decide(ballot: Ballot):
            asked[ballot.voter] += 1
            if ballot.voter in down:
                raise ConnectionError("HTTP 429")
            return choices.get(ballot.voter, "yes")

        (agent := Agent(role)).votes()(decide)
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


@pytest.mark.parametrize(("missing", "winner"), [(None, "yes"), ("block", None)])
async def test_a_silent_role_blocks_only_on_request(mesh, mesh_clock, missing, winner):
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
