"""The `auction` commands: open, show and cancel."""

from __future__ import annotations

from tests.cli.conftest import Cli


def test_queued_auction_can_be_shown_and_cancelled(cli: Cli) -> None:
    assert cli.ok("auction", "open", "summarize", "text=hi", "--id", "doc-1").out == "doc-1\n"
    again = cli.ok("auction", "open", "summarize", "text=hi", "--id", "doc-1", "--json")
    assert again.json == {"id": "doc-1", "created": False}
    assert "already exists" in again.err
    assert cli("auction", "open", "summarize", "text=other", "--id", "doc-1").code == 6
    assert [item["state"] for item in cli.ok("auction", "ls", "--json").objects] == ["queued"]
    assert cli.ok("auction", "ls", "-q").lines == ["doc-1"]
    assert "no_bids" in cli.ok("auction", "ls").out
    shown = cli.ok("auction", "show", "doc-1").out
    assert "queued" in shown
    assert "doc-1/work" in shown
    assert [line["type"] for line in cli.ok("auction", "show", "doc-1", "--json").json["audit"]] == ["open", "queued"]
    assert cli.ok("auction", "cancel", "doc-1").out == "doc-1 cancelled\n"
    assert cli("auction", "cancel", "doc-1").code == 6
    assert "no open auctions" in cli.ok("auction", "ls").err


def test_auction_wait_exits_1_on_no_bids_and_5_on_timeout(cli: Cli) -> None:
    ended = cli("auction", "open", "summarize", "--fallback", "none", "--wait", "--json")
    assert (ended.code, ended.json["state"]) == (1, "no_bids")
    later = cli("auction", "open", "summarize", "--id", "later", "--wait", "--timeout", "100ms")
    assert later.code == 5
    assert "after 0.1 s: auction later is queued" in later.err
    cli.ok("auction", "cancel", "later")


def test_invalid_auction_arguments_exit_2_or_4(cli: Cli) -> None:
    for command in ("show", "cancel"):
        assert cli("auction", command, "never").code == 4
    assert cli("auction", "open", "x", "--weight", "speed=1").code == 2
    assert cli("auction", "open", "x", "--weight", "eta").code == 2
    assert cli("auction", "open", "x", "--timeout", "1s").code == 2
    assert cli("auction", "open", "x", "--bidder", "nobody").code == 4
