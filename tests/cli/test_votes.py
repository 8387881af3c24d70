"""The `vote` commands: open, show, cast, recount and cancel."""

from __future__ import annotations

from streammesh.sync import Mesh
from streammesh.voting.motion import Motion
from tests.cli.conftest import Cli


def opened(cli: Cli, id: str, **rules: object) -> None:
    """Open a vote of two agents that do not exist. No agent is running that would declare them dead."""
    motion = Motion.make("What do we drink?", ["tea", "milk"], deadline=600, **rules)  # type: ignore[arg-type]
    with Mesh.connect(cli.url, namespace=cli.namespace) as mesh:
        mesh.wait(lambda m: m.votes.open(motion, {"ann.1": 1, "bob.2": 2}, id=id))


def test_open_collects_ballots_and_prints_the_decision(shop: Cli) -> None:
    output = shop.ok(
        "vote", "open", "What do we drink?", "tea", "milk", "--topic", "taste", "-p", '"milk"', "--json"
    ).json
    assert (output["outcome"], output["winner"], output["turnout"], output["confidence"]) == (
        "decided",
        "milk",
        1.0,
        1.0,
    )
    assert shop.ok("vote", "recount", output["id"], "--json").json["agrees"] is True
    assert "the record agrees" in shop.ok("vote", "recount", output["id"]).out
    text = shop.ok(
        "vote",
        "open",
        "?",
        "tea",
        "milk",
        "--topic",
        "taste",
        "--voter",
        "shop=3",
        "--method",
        "weighted",
        "-p",
        '"tea"',
        "--id",
        "w",
    ).out
    assert "winner" in text
    assert "3 of 3, 100% agree" in text
    assert shop.ok("vote", "open", "?", "tea", "milk", "--topic", "taste", "-p", '"tea"', "-q").out == "tea\n"
    nobody = shop("vote", "open", "?", "tea", "milk", "--topic", "taste")
    assert (nobody.code, "no_majority" in nobody.out) == (1, True)


def test_open_reports_invalid_arguments(cli: Cli) -> None:
    for words, code, output in (
        (["?", ""], 2, "1 to 100"),
        (["?", "tea", "tea"], 2, "twice"),
        (["?", "tea", "milk"], 4, "no live agent votes on topic 'default'"),
        (["?", "tea", "milk", "--voter", "nobody"], 4, "nobody"),
        (["?", "tea", "milk", "--voter", "x=y"], 2, "must be a non-negative integer"),
        (["?", "tea", "milk", "--voter", "x", "--capability", "y"], 2, "cannot be combined"),
        (["?", "tea", "milk", "--tie", "coin"], 2, "no_decision"),
    ):
        ended = cli("vote", "open", *words)
        assert ended.code == code, (words, ended)
        assert output in ended.err, words


def test_ballots_can_be_cast_and_the_vote_closed_manually(cli: Cli) -> None:
    opened(cli, "v")
    assert cli("vote", "close", "v").code == 5
    assert cli.ok("vote", "cast", "v", "tea", "--as", "ann.1").out == "open\n"
    again = cli("vote", "cast", "v", "milk", "--as", "ann.1")
    assert (again.code, "already voted" in again.err) == (6, True)
    foreign = cli("vote", "cast", "v", "milk", "--as", "eve.3")
    assert (foreign.code, "not in its electorate" in foreign.err) == (6, True)
    assert cli("vote", "cast", "v", "--as", "bob.2").code == 2
    assert cli("vote", "cast", "v", "wine", "--as", "bob.2").code == 2
    assert cli.ok("vote", "cast", "v", "--abstain", "--as", "bob.2", "--json").json == {
        "id": "v",
        "agent": "bob.2",
        "verdict": "ok",
        "state": "decided",
    }
    shown = cli.ok("vote", "show", "v").out
    assert ["ann.1", "1", "tea"] in [line.split() for line in shown.splitlines()]
    assert ["bob.2", "2", "abstain"] in [line.split() for line in shown.splitlines()]
    reported = cli.ok("vote", "show", "v", "--json").json
    assert (reported["decision"]["winner"], reported["electorate"], reported["ballots"]) == (
        "tea",
        {"ann.1": 1, "bob.2": 2},
        {"ann.1": "1", "bob.2": "abstain"},
    )
    assert "tea" in cli.ok("vote", "close", "v").out


def test_votes_can_be_listed_and_cancelled(cli: Cli) -> None:
    assert "no votes" in cli("vote", "ls").err
    opened(cli, "first")
    opened(cli, "second", method="approval")
    assert cli.ok("vote", "ls", "-q").lines == ["second", "first"]
    assert cli.ok("vote", "cancel", "first", "--by", "ada").out == "cancelled\n"
    listed = {item["id"]: item for item in cli.ok("vote", "ls", "--json").objects}
    assert (listed["first"]["state"], listed["first"]["about"], listed["second"]["method"]) == (
        "cancelled",
        "cancelled by ada",
        "approval",
    )
    assert cli.ok("vote", "ls").out.splitlines()[0].split() == [
        "VOTE",
        "STATE",
        "METHOD",
        "VOTERS",
        "OPENED",
        "OUTCOME",
        "QUESTION",
    ]
    cli.ok("vote", "cast", "second", "tea", "milk", "--as", "ann.1")
    cli.ok("vote", "cast", "second", "milk", "--as", "bob.2")
    assert cli("vote", "cancel", "second").code == 6
    for verb in ("show", "recount", "cancel", "close"):
        assert cli("vote", verb, "never").code == 4, verb


def test_roles_are_asked_as_tasks_without_a_deadline(shop: Cli) -> None:
    words = ("vote", "open", "?", "tea", "milk", "--topic", "taste", "-p", '"tea"', "--role", "shop=2")
    assert shop.ok(*words, "--json").json["tally"] == {"tea": 2, "milk": 0}
    assert "votes on taste as guest" in shop.ok(*words, "--role", "guest", "--id", "roles", "--no-wait").err
    task = shop.ok("vote", "show", "roles", "--json").json["tasks"]["guest"]
    lines = [line.split() for line in shop.ok("vote", "show", "roles").out.splitlines()]
    assert ["deadline", "none"] in lines
    assert ["guest", "1", task, "-"] in lines
    shop.ok("vote", "cancel", "roles")


def test_a_named_veto_is_opened_shown_and_cast(cli: Cli) -> None:
    vote = ("vote", "open", "Pay?", "pay", "deny", "--role", "a", "--role", "b", "--role", "rules", "--no-wait")
    for words, error in (
        (["--veto-by", "rules"], "as in legal=reject"),
        (["--veto-by", "rules=deny", "--veto-by", "rules=pay"], "give each role once"),
        (["--veto-by", "rules=deny", "--veto"], "cannot be combined"),
        (["--veto-by", "legal=deny"], "names 'legal'"),
    ):
        refused = cli(*vote, *words)
        assert (refused.code, error in refused.err) == (2, True)
    cli.ok(*vote, "--veto-by", "rules=deny", "--id", "claim")
    shown = cli.ok("vote", "show", "claim", "--json").json
    assert (shown["quorum"], shown["veto"]) == (2, {"rules": "deny"})
    assert "rules can force deny" in cli.ok("vote", "show", "claim").out
    assert cli.ok("vote", "cast", "claim", "deny", "--as", "rules").out == "decided\n"
