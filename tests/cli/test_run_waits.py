"""`run ls`, `run explain` and --json agree on what a parked run is waiting for."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import pytest

from tests.cli.conftest import Cli, Spawner
from tests.support.eventually import eventually_sync
from tests.support.servers import Server

APP = "tests.cli.run_waits_app:agent"


@pytest.fixture(scope="module")
def desk(server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    """A mesh with one agent of `tests.cli.run_waits_app`, for all tests of this module."""
    spawner = Spawner(tmp_path_factory.mktemp("desk"), server.url, f"t-{secrets.token_hex(5)}")
    try:
        spawner("agent", "--app", APP).says(" ready ")
        yield Cli(server.url, spawner.environment["STREAMMESH_NAMESPACE"])
    finally:
        spawner.close()


def parked(cli: Cli, id: str, *more: str) -> None:
    cli.ok("run", "start", "order", "--id", id, *more)
    eventually_sync(lambda: cli("run", "show", id, "-q").out == "parked\n", what=f"{id} is parked")


def listed(cli: Cli, id: str) -> str:
    """Return the run's line in `run ls`."""
    (line,) = [line for line in cli.ok("run", "ls").lines if line.startswith(f"{id} ")]
    return line


def signals(cli: Cli, id: str) -> dict[str, str]:
    """Return the state of each signal that the run has received, by name."""
    steps = cli.ok("run", "show", id, "--json").json["steps"]
    return {step["name"]: step["state"] for step in steps if step["what"] == "signal"}


def test_ls_and_explain_list_awaited_questions_then_signals_then_timers(desk: Cli) -> None:
    parked(desk, "both")
    line, text = listed(desk, "both"), desk.ok("run", "explain", "both").out
    for output in (line, text):
        places = [
            output.index(word) for word in (" from sales", "Send it (", "signal paid", "signal signed", "; timer")
        ]
        assert places == sorted(places), output
        assert "child" not in output, "nobody waits for it"
        assert output.strip().endswith("; and 1 more"), "the update"
    (item,) = [item for item in desk.ok("run", "ls", "--json").objects if item["id"] == "both"]
    shown = desk.ok("run", "show", "both", "--json").json
    for waits in (item["waits"], shown["waits"]):
        assert [(wait["kind"], wait["name"]) for wait in waits] == [
            ("ask", "Send it"),
            ("signal", "paid"),
            ("signal", "signed"),
            ("timer", "sleep"),
            ("signal", "update amend"),
        ]
    assert shown["cause"] == "ask"
    (child,) = [
        item for item in desk.ok("run", "ls", "--workflow", "note", "--json").objects if item["parent"] == "both"
    ]
    assert "file-it at file-it.0" in listed(desk, child["id"])
    desk.ok("run", "terminate", "both", child["id"])


def test_run_ls_shows_delayed_start_times_and_flags_unreadable_wait_data(desk: Cli) -> None:
    parked(desk, "soon", "--in", "1h")
    assert "starts " in listed(desk, "soon")
    parked(desk, "spoilt")
    desk.redis("HSET", f"{{{desk.namespace}}}:run:spoilt", "waits", "{")
    assert listed(desk, "spoilt").endswith("its waits cannot be read")
    desk.ok("run", "terminate", "soon", "spoilt")


def test_misspelled_signal_warns_when_sent_and_is_shown_as_unread(desk: Cli) -> None:
    parked(desk, "cork", "question:=false")
    sent = desk.ok("run", "signal", "cork", "sgined")
    assert (sent.out, sent.err) == (
        "cork\n",
        "run cork is waiting for paid, signed; sgined is buffered until the workflow reads it\n",
    )
    assert desk.ok("run", "signal", "cork", "paid").err == ""
    eventually_sync(lambda: "waits for signal signed (for " in desk.ok("run", "explain", "cork").out)
    assert "; unread: signal sgined (expected: signed)\n" in desk.ok("run", "explain", "cork").out
    assert signals(desk, "cork") == {"sgined": "unread", "paid": "received"}
    desk.ok("run", "signal", "cork", "signed")
    desk.ok("run", "wait", "cork", "--timeout", "10s")
    assert signals(desk, "cork") == {"sgined": "unread", "paid": "received", "signed": "received"}


def test_early_signal_is_unread_until_the_workflow_receives_it(desk: Cli) -> None:
    desk.ok("run", "start", "steps", "--id", "early", "--signal", "second", "--signal", "second")
    eventually_sync(lambda: "signal first" in listed(desk, "early"))
    assert signals(desk, "early") == {"second": "unread"}
    assert "run early is waiting for first" in desk.ok("run", "signal", "early", "second").err
    desk.ok("run", "signal", "early", "first")
    eventually_sync(lambda: "signal third" in listed(desk, "early"))
    shown = desk.ok("run", "show", "early", "--json").json["steps"]
    assert [step["state"] for step in shown] == ["received", "unread", "unread", "received"], "the oldest is taken"
    desk.ok("run", "terminate", "early")


def test_json_has_no_fields_of_the_engine(desk: Cli) -> None:
    parked(desk, "plain", "--header", "customer=ada", "--key", "acme")
    desk.ok("run", "signal", "plain", "unread")
    shown = desk.ok("run", "show", "plain", "--json").json
    (item,) = [item for item in desk.ok("run", "ls", "--json").objects if item["id"] == "plain"]
    assert (shown["headers"], shown["key"], item["key"]) == ({"customer": "ada"}, "acme", "acme")
    assert not {"arrival", "cached", "signals_bytes", "header.customer"} & {*shown, *item}
