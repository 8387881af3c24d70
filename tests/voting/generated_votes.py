"""Generated votes among roles, which the real scripts count."""

import itertools
import json
import random
from dataclasses import dataclass
from pathlib import Path

import streammesh
from streammesh.voting.motion import METHODS, Motion

#: Returns each winner that the Lua count gives for some completion of the ballots. 0 stands for no winner.
WINNERS = (
    (Path(streammesh.__file__).parent / "lua/lib/tally.lua").read_text()
    + """
local vote, ballots, missing, possible = unpack(cjson.decode(ARGV[1]))
local winners, seen = {}, {}
local function complete(n)
  if missing[n] then
    for _, ballot in ipairs(possible[missing[n]]) do
      ballots[missing[n]] = ballot
      complete(n + 1)
    end
    return
  end
  local counts = count_ballots(vote, ballots)
  local winner = select(2, judge_vote(vote, counts, add_up(vote, counts), ballots, true)) or 0
  if not seen[winner] then seen[winner], winners[#winners + 1] = true, winner end
end
complete(1)
return winners"""
)


@dataclass
class Case:
    """``rounds`` has the (role, encoded ballot) pairs of the vote and of its runoff. Silent roles have none."""

    id: str
    options: list[str]
    weights: dict[str, int]
    rules: dict
    rounds: list[list[tuple[str, str]]]

    @property
    def holders(self):
        return self.rules["veto"] if isinstance(self.rules["veto"], dict) else {}

    def valid_ballots(self, role, eligible):
        method, numbers = self.rules["method"], [*map(str, eligible)]
        lists = numbers
        if method == "ranked":
            lists = [*numbers, *map(" ".join, itertools.permutations(numbers, 2))]
        elif method == "approval":
            lists = [" ".join(chosen) for size in (1, 2, 3) for chosen in itertools.combinations(numbers, size)]
        may_veto = self.rules["veto"] is True or role in self.holders
        vetoes = [f"veto {n}" for n in eligible if may_veto and self.options[n - 1] != self.holders.get(role)]
        return [*lists, "abstain", *vetoes]

    def uses_veto(self, role, ballot):
        forced = str(self.options.index(self.holders[role]) + 1)
        chosen = ballot.split() if self.rules["method"] == "approval" else ballot.split()[:1]
        return forced in chosen or ballot.startswith("veto ")


def draw(chance: random.Random, id: str) -> Case:
    """Return a vote with the default rule for missing roles, or with a quorum and ``missing="block"``."""
    options = [*"abc"[: chance.randint(2, 3)]]
    weights = {"r": 1} | {f"r{n}": chance.choice([0, 1, 1, 1, 1, 2, 4]) for n in range(chance.randint(1, 4))}
    if chance.random() < 0.4:
        weights = dict.fromkeys(weights, 1)
    holders = dict.fromkeys(chance.sample([*weights], chance.randint(1, 2)), chance.choice(options))
    ties = ["no_decision", "priority", "hash", "runoff", "status_quo:b", f"chair:{chance.choice([*weights])}"]
    rules = {
        "method": chance.choice([*METHODS]),
        "basis": chance.choice(["cast", "cast", "electorate"]),
        "tie": chance.choice(ties),
        "veto": chance.choice([False, False, False, True, holders, holders]),
        "hear_all": chance.random() < 0.3,
        "deadline": 3600,
    }
    if rules["method"] == "supermajority":
        rules["threshold"] = chance.choice([0.6, 2 / 3, 0.75])
    if chance.random() < 0.2:
        rules |= {"quorum": chance.randint(1, len(weights)), "missing": "block"}
    case = Case(id, options, weights, rules, [])
    for _ in range(2):
        ballots = []
        for role in chance.sample([*weights], len(weights)):
            any_valid = chance.choice(case.valid_ballots(role, range(1, len(options) + 1)))
            ballots.append((role, chance.choices(["1", any_valid, "invalid HTTP 429", ""], [4, 4, 1, 1])[0]))
        case.rounds.append([(role, ballot) for role, ballot in ballots if ballot])
    return case


async def open_case(mesh, case: Case) -> None:
    await mesh.votes.open_for_roles(Motion.make("?", case.options, **case.rules), case.weights, id=case.id)


async def play(mesh, id, rounds) -> None:
    """Cast each round's ballots, and let the deadline pass if the round is still open."""
    for round, ballots in enumerate(rounds, 1):
        for role, ballot in ballots:
            await mesh.votes.cast(id, role, ballot, round=str(round), refused=False)
        if await mesh.store.command("HMGET", mesh.keys.vote(id), "state", "round") == ["open", str(round)]:
            await mesh.store.command("HSET", mesh.keys.vote(id), "deadline", 1)
            await mesh.votes.close(id, by="test")


async def check_winner(mesh, case: Case) -> str:
    """Check that no completion of the missing ballots changes the winner. Return which kind of vote it was."""
    record = await mesh.votes.record(case.id)
    valid = {role: ballot for role, ballot in record.ballots.items() if not ballot.startswith("invalid ")}
    missing = [role for role in case.weights if role not in valid]
    winner = record.decision.winner
    if winner is None:
        return "blocked" if record.decision.reason == "missing ballots" else "no winner"
    for role, forced in case.holders.items():
        assert winner == forced or (role in valid and not case.uses_veto(role, valid[role])), (case, record.decision)
    eligible = [*map(int, record.fields["eligible"].split())]
    possible = {role: case.valid_ballots(role, eligible) for role in missing}
    # Without the rule that is under test.
    fields = {name: value for name, value in record.fields.items() if name != "missing"}
    # One script for all completions of four ballots can outlast the timeout of a call.
    parts = [possible | {missing[0]: [first]} for first in possible[missing[0]]] if len(missing) > 2 else [possible]
    for part in parts:
        winners = await mesh.store.command("EVAL", WINNERS, 0, json.dumps([fields, valid, missing, part]))
        assert winners == [case.options.index(winner) + 1], (case, record.decision)
    return "veto" if record.decision.reason.startswith("veto ") else "safe" if missing else "complete"
