"""vote_open, vote_cast, vote_close and inbox_drain: vote state transitions, and counting compared with `tally`."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from streammesh.voting import tally
from streammesh.voting.motion import Motion
from streammesh.voting.scatter_gather import Collection
from tests.lua.shard import Shard
from tests.support.seeds import seeds
from tests.voting.test_tally import draw

VOTERS = {"ann.1": 1, "bob.2": 1, "eve.3": 1}


class Vote:
    """One vote `v` in a shard, its scripts under readable names."""

    def __init__(self, shard: Shard, voters: dict[str, int] | None = None, *, id: str = "v", **rules: Any) -> None:
        self.shard, self.id, self.voters = shard, id, voters or VOTERS
        self.rules = {"deadline": 600, **rules}
        self.opened = self.open()

    def fields(self, question: str = "?") -> dict[str, Any]:
        options = self.rules.get("options", ["a", "b", "c"])
        rules = {name: value for name, value in self.rules.items() if name != "options"}
        fields = Motion.make(question, options, **rules).fields(self.id, self.voters, weighted=True)
        return {**fields, "waiters": "client", "correlation": "c-1", "causation": "m-1"}

    def open(self, question: str = "?") -> tuple[str, str]:
        flat = [word for pair in self.fields(question).items() for word in pair]
        word, state, _ = self.shard.run("vote_open", self.id, *flat)
        return word, state

    def cast(self, agent: str, ballot: str, round: str = "") -> tuple[str, str]:
        word, state, _ = self.shard.run("vote_cast", self.id, agent, round, ballot, '"said"')
        return word, state

    def close(self, *, cancel: bool = False, by: str = "zoe.9") -> str:
        return str(self.shard.run("vote_close", self.id, by, "1" if cancel else "")[0])

    def late(self) -> None:
        """Its deadline is over."""
        self.shard.redis.hset(self.shard.key(f"vote:{self.id}"), "deadline", "1")

    @property
    def head(self) -> dict[str, str]:
        return dict(self.shard.redis.hgetall(self.shard.key(f"vote:{self.id}")))

    @property
    def ballots(self) -> dict[str, str]:
        return dict(self.shard.redis.hgetall(self.shard.key(f"ballots:{self.id}")))

    @property
    def result(self) -> dict[str, Any]:
        return dict(json.loads(self.head["result"]))

    @property
    def audit(self) -> list[str]:
        return [one["type"] for one in self.shard.entries(f"vote-audit:{self.id}").values()]

    def is_open(self) -> bool:
        due = f"vote {self.id}" in self.shard.due()
        assert due == (self.head["state"] == "open")
        assert (self.shard.ttl(f"vote:{self.id}") == -1) == due
        return due


@pytest.fixture(autouse=True)
def closed(shard: Shard) -> Any:
    """The fixture closes the votes that a test leaves open: the shard is judged by what stays."""
    yield
    for key in shard.redis.keys(shard.key("vote:*")):
        if shard.redis.type(key) == "hash" and ":vote:" in key:
            shard.run("vote_close", key.removeprefix(shard.key("vote:")), "tests", "1")


def test_opening_a_vote_messages_every_voter_and_emits_an_event(shard: Shard) -> None:
    vote = Vote(shard)
    assert vote.opened == ("ok", "open")
    assert vote.is_open()
    for voter in VOTERS:
        ((_, entry),) = shard.entries(f"mail:{voter}").items()
        assert (entry["type"], entry["vote"], entry["round"], entry["correlation"], entry["causation"]) == (
            "vote.open",
            "v",
            "1",
            "c-1",
            "m-1",
        )
        assert json.loads(entry["payload"])["options"] == ["a", "b", "c"]
    (event,) = shard.events("vote.opened")
    assert (event["vote"], event["correlation"], event["causation"]) == ("v", "c-1", "m-1")


def test_opening_a_vote_again_changes_nothing_and_is_a_conflict_if_the_question_differs(shard: Shard) -> None:
    vote = Vote(shard)
    before = shard.dump()
    assert vote.open() == ("known", "open")
    assert vote.open("another?") == ("conflict", "open")
    assert shard.dump() == before


def test_deciding_ballot_closes_the_vote_and_notifies_waiters(shard: Shard) -> None:
    vote = Vote(shard)
    assert vote.cast("ann.1", "2") == ("ok", "open")
    assert vote.is_open()
    assert vote.cast("bob.2", "2") == ("ok", "decided")
    assert not vote.is_open()
    assert (vote.result["winner"], vote.result["support"], vote.result["silent"], vote.result["closed_by"]) == (
        "b",
        2,
        ["eve.3"],
        "bob.2",
    )
    (reply,) = shard.replies("client")
    assert (reply["id"], reply["state"], json.loads(reply["value"])) == ("vote v", "decided", vote.result)
    assert [one["outcome"] for one in shard.events("vote.closed")] == ["decided"]
    assert vote.audit == ["open", "ballot", "ballot", "close"]


def test_rejected_ballots_are_audited_but_not_counted(shard: Shard) -> None:
    vote = Vote(shard)
    vote.cast("ann.1", "1")
    assert vote.cast("ann.1", "1") == ("ok", "open")  # a reply was lost
    assert vote.cast("ann.1", "2") == ("duplicate", "open")
    assert vote.cast("zoe.9", "2") == ("foreign", "open")
    assert vote.cast("ann.2", "2") == ("foreign", "open")  # of another epoch
    assert vote.cast("1", "2") == ("foreign", "open")  # a weight is no voter
    assert vote.cast("bob.2", "1", round="2") == ("closed", "open")
    assert vote.ballots == {"ann.1": "1"}
    vote.cast("bob.2", "1")
    assert vote.cast("eve.3", "1") == ("closed", "decided")
    assert vote.cast("bob.2", "1") == ("ok", "decided")
    assert vote.audit == ["open", "ballot", *["refused"] * 5, "ballot", "close", "refused"]
    assert shard.run("vote_cast", "gone", "ann.1", "", "1", "null") == ["missing", "", 0]


def test_audit_keeps_at_most_1000_rejected_ballots(shard: Shard) -> None:
    vote = Vote(shard)
    for _ in range(1003):
        vote.cast("zoe.9", "1")
    assert vote.audit.count("refused") == 1000
    assert vote.head["refused"] == "1003"


@pytest.mark.parametrize(
    ("ballot", "rules", "valid"),
    [
        ("1", {}, True),
        ("abstain", {}, True),
        ("4", {}, False),
        ("0", {}, False),
        ("1 2", {}, False),
        ("", {}, False),
        ("nonsense", {}, False),
        ("veto 1", {}, False),
        ("veto 1", {"veto": True}, True),
        ("veto 9", {"veto": True}, False),
        ("1 2", {"method": "approval"}, True),
        ("1 1", {"method": "approval"}, False),
        ("3 1", {"method": "ranked"}, True),
        ("answer 1", {}, False),
        ("dead", {}, False),
        ("invalid why", {}, False),
    ],
)
def test_ballots_are_classified_as_valid_or_invalid(
    shard: Shard, ballot: str, rules: dict[str, Any], valid: bool
) -> None:
    vote = Vote(shard, **rules)
    assert vote.cast("ann.1", ballot) == ("ok" if valid else "invalid", "open")
    assert vote.ballots["ann.1"].startswith("invalid ") != valid
    assert vote.cast("ann.1", "1") == ("ok" if ballot == "1" or not valid else "duplicate", "open")


def test_vote_with_changeable_ballots_counts_the_last_choice_and_does_not_close_early(shard: Shard) -> None:
    vote = Vote(shard, change="last")
    for ballot in ("1", "2"):
        assert vote.cast("ann.1", ballot) == ("ok", "open")
    assert vote.cast("bob.2", "2") == ("ok", "open")
    assert vote.cast("eve.3", "1") == ("ok", "decided")
    assert vote.result["tally"] == [1, 2, 0]


def test_ballot_after_the_deadline_closes_the_vote_and_is_not_counted(shard: Shard) -> None:
    vote = Vote(shard, method="plurality", quorum=1)
    vote.cast("ann.1", "1")
    vote.late()
    assert vote.cast("bob.2", "2") == ("closed", "decided")
    assert (vote.result["winner"], vote.result["reason"], vote.result["silent"]) == (
        "a",
        "deadline",
        ["bob.2", "eve.3"],
    )


def test_vote_closes_only_after_its_deadline_and_only_once(shard: Shard) -> None:
    vote = Vote(shard)
    vote.cast("ann.1", "1")
    assert vote.close() == "open"
    assert vote.is_open()
    vote.late()
    assert vote.close() == "no_quorum"
    before = shard.dump()
    assert [vote.close(), vote.close(cancel=True), vote.close(by="another.8")] == ["no_quorum"] * 3
    assert shard.dump() == before
    assert shard.run("vote_close", "gone", "me", "") == ["missing", "", 0]


def test_timer_script_reports_a_due_vote_without_closing_it(shard: Shard) -> None:
    vote = Vote(shard)
    shard.redis.zadd(shard.key("due"), {"vote v": 1})
    assert shard.run("due_fire", 100, 0)[2:] == ["vote v"]
    assert vote.is_open()


def test_vote_can_be_cancelled_directly_or_by_its_run(shard: Shard) -> None:
    vote = Vote(shard)
    assert vote.close(cancel=True, by="me") == "cancelled"
    assert (vote.result["reason"], vote.result["winner"]) == ("cancelled by me", None)
    other = Vote(shard, id="w")
    shard.redis.hset(shard.key("vote:w"), "cancel", "its run")
    assert other.cast("ann.1", "1") == ("closed", "cancelled")
    assert other.result["reason"] == "cancelled by its run"


def test_vote_ends_without_quorum_as_soon_as_all_remaining_voters_have_died(shard: Shard) -> None:
    vote = Vote(shard, {f"v.{n}": 1 for n in range(9)}, quorum=5, method="plurality")
    for n in range(4):
        vote.cast(f"v.{n}", "1")
    for n in range(4, 8):
        shard.drain(f"v.{n}")
        assert vote.is_open(), n
    shard.drain("v.8")
    assert (vote.head["state"], vote.result["reason"], vote.result["dead"]) == (
        "no_quorum",
        "unreachable",
        [f"v.{n}" for n in range(4, 9)],
    )
    assert shard.letters("inbox") == []


def test_ballots_of_dead_voters_count_and_rejoined_voters_can_vote(shard: Shard) -> None:
    vote = Vote(shard)
    vote.cast("ann.1", "1")
    shard.drain("ann.1")
    shard.drain("bob.2")
    assert vote.ballots == {"ann.1": "1", "bob.2": "dead"}
    assert vote.cast("bob.2", "1") == ("ok", "decided")
    assert vote.result["dead"] == []


def test_tie_triggers_one_runoff_between_the_leaders(shard: Shard) -> None:
    vote = Vote(shard, method="plurality", tie="runoff")
    for voter, ballot in (("ann.1", "1"), ("bob.2", "2"), ("eve.3", "abstain")):
        vote.cast(voter, ballot, round="1")
    assert vote.is_open()
    assert (vote.head["round"], vote.head["eligible"], vote.ballots) == ("2", "1 2", {})
    assert [len(shard.entries(f"mail:{voter}")) for voter in VOTERS] == [2, 2, 2]
    assert vote.cast("ann.1", "1", round="1") == ("closed", "open")
    assert vote.cast("ann.1", "3", round="2")[0] == "invalid"
    for voter, ballot in (("ann.1", "1"), ("bob.2", "2"), ("eve.3", "abstain")):
        vote.cast(voter, ballot, round="2")
    assert (vote.head["state"], vote.result["round"], vote.result["tally"]) == ("tie", 2, [1, 1, None])


def test_collect_request_keeps_only_valid_answers_and_closes_on_each_stop_condition(shard: Shard) -> None:
    def collect(id: str, **limits: Any) -> Vote:
        vote = Vote.__new__(Vote)
        vote.shard, vote.id, vote.voters = shard, id, VOTERS
        flat = [word for pair in Collection.make("idea", {"n": 1}, **limits).fields(VOTERS).items() for word in pair]
        assert shard.run("vote_open", id, *flat)[0] == "ok"
        return vote

    one = collect("c", at_least=2)
    assert [entry["type"] for entry in shard.entries("mail:ann.1").values()] == ["collect.ask"]
    assert one.cast("ann.1", 'answer {"x":1}') == ("ok", "open")
    assert one.cast("bob.2", "1") == ("invalid", "open")
    assert one.cast("eve.3", "answer [2]") == ("ok", "decided")
    assert (one.result["answers"], one.result["invalid"], one.result["reason"]) == (
        [["ann.1", {"x": 1}], ["eve.3", [2]]],
        [["bob.2", "not an answer"]],
        "all",
    )
    forger = collect("forged", at_least=1)
    for voter, ballot in (
        ("ann.1", 'answer {"x":1}],["forged.9",{"y":2}'),
        ("bob.2", "answer [}"),
        ("eve.3", "answer "),
    ):
        assert forger.cast(voter, ballot)[0] == "invalid", "what is no one value is nobody's answer"
    two = collect("d", at_least=2)
    two.cast("ann.1", "invalid no")
    shard.drain("bob.2")
    assert (two.head["state"], two.result["reason"], two.result["silent"], two.result["dead"]) == (
        "no_quorum",
        "unreachable",
        ["eve.3"],
        ["bob.2"],
    )
    three = collect("e", expected=1)
    assert three.cast("eve.3", "answer 1") == ("ok", "decided")
    four = collect("f", stall=0.001)
    four.cast("eve.3", "answer 1")
    while four.close() == "open":
        pass
    assert four.result["reason"] == "stall"


# -- the arithmetic


@pytest.mark.parametrize("seed", seeds(60, with_slow=200))
def test_lua_vote_count_matches_the_python_tally_after_every_ballot(shard: Shard, seed: int) -> None:
    chance = random.Random(seed)
    voters, rules, planned = draw(chance)
    vote = Vote(shard, voters, **rules)
    counting, given, verdict = tally.Rules.of_fields(vote.head), dict[str, str](), None
    for _ in range(2):
        counting, given = tally.Rules.of_fields(vote.head), dict(vote.ballots)
        order = [voter for voter in voters if voter not in given]
        chance.shuffle(order)
        for voter in order:
            words = given[voter] = planned[voter]
            shard.drain(voter) if words == "dead" else vote.cast(voter, words)
            # In the second round what names an option that is out is invalid.
            given |= {one: words for one, words in vote.ballots.items() if words.startswith("invalid ")}
            verdict = tally.judge(counting, list(voters.items()), given)
            if verdict:
                break
            assert vote.head["state"] == "open"
        if verdict is None or verdict.outcome != "runoff":
            break
        assert vote.head["round"] == "2"
    assert verdict is not None, "all have said something, and it goes on"
    standing = tally.stand(counting, list(voters.items()), given)
    result = vote.result
    assert (vote.head["state"], result["reason"]) == (verdict.outcome, verdict.reason)
    assert result["winner"] == (rules["options"][verdict.winner - 1] if verdict.winner else None)
    assert result["support"] == (standing.support.get(verdict.winner, 0) if verdict.winner else standing.best)
    assert (result["basis"], result["ballots"], result["cast"], result["electorate"]) == (
        standing.basis,
        standing.cast,
        standing.cast_weight,
        standing.weight,
    )
    assert (result["silent"], result["dead"], dict(result["invalid"])) == (
        [*standing.outstanding],
        [*standing.dead],
        dict(standing.invalid),
    )
    assert result["tally"] == [standing.support.get(n) for n in range(1, len(rules["options"]) + 1)]
