"""Vote counting on random votes, without a server.

`tests/lua/test_votes.py` compares the scripts with this counting.
"""

from __future__ import annotations

import random
from typing import Any

from streammesh.voting import tally
from streammesh.voting.motion import METHODS, Motion


def draw(chance: random.Random) -> tuple[dict[str, int], dict[str, Any], dict[str, str]]:
    """An electorate, rules and a full set of ballots."""
    voters = {f"v.{n}": chance.choice([1, 1, 1, 2, 3, 0]) for n in range(chance.randint(1, 9))}
    voters["v.0"] = max(1, voters["v.0"])
    method = chance.choice(list(METHODS))
    options = ["a", "b", "c", "d"][: chance.randint(2, 4)]
    tie = chance.choice(["no_decision", "priority", "hash", "runoff", f"status_quo:{options[-1]}", "chair:v.0"])
    rules: dict[str, Any] = {
        "options": options,
        "method": method,
        "basis": chance.choice(["cast", "cast", "electorate"]),
        "tie": tie,
        "quorum": chance.randint(1, len(voters)),
        "veto": chance.random() < 0.2,
        "change": chance.choice(["first", "first", "last"]),
    }
    if method == "supermajority":
        rules["threshold"] = chance.choice([2 / 3, 0.75, 0.6])

    def ballot() -> str:
        several = chance.sample(range(1, len(options) + 1), chance.randint(1, len(options)))
        kinds = ["abstain", "invalid why", "dead"] + (["veto 1", "veto 2"] if rules["veto"] else [])
        if chance.random() < 0.2:
            return chance.choice(kinds)
        return " ".join(map(str, several if method in ("approval", "ranked") else several[:1]))

    return voters, rules, {voter: ballot() for voter in voters}


def draw_ballot(chance: random.Random, rules: dict[str, Any], options: int) -> str:
    several = chance.sample(range(1, options + 1), chance.randint(1, options))
    special = chance.choice(["abstain", "dead", "invalid x", *(["veto 1"] if rules["veto"] else [])])
    words = " ".join(map(str, several if rules["method"] in ("approval", "ranked") else several[:1]))
    return special if chance.random() < 0.3 else words


def rest_changes_nothing(seed: int) -> None:
    chance = random.Random(seed)
    voters, rules, planned = draw(chance)
    rules = {**rules, "change": "first"}
    options = rules.pop("options")
    fields = Motion.make("?", options, **rules).fields("v", voters, weighted=True)
    counting = tally.Rules.of_fields({**{name: str(value) for name, value in fields.items()}, "round": "1"})
    electorate, given = list(voters.items()), {}
    for voter in chance.sample(list(voters), len(voters)):
        given[voter] = planned[voter]
        early = tally.judge(counting, electorate, given)
        if early is None:
            continue
        if early.reason in ("early", "impossible", "unreachable"):
            for _ in range(30):
                rest = {other: draw_ballot(chance, rules, len(options)) for other in voters if other not in given}
                late = tally.judge(counting, electorate, {**given, **rest})
                assert late is not None
                assert (late.outcome, late.winner) == (early.outcome, early.winner), (seed, given, rest)
        return
    raise AssertionError(f"seed {seed}: all have voted, and it goes on")


def test_later_ballots_cannot_change_an_early_decision() -> None:
    for seed in range(300):
        rest_changes_nothing(seed)
