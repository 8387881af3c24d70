"""The `inbox` commands, with and without a live agent."""

from __future__ import annotations

import getpass
import json
import re
import signal
import subprocess

from tests.cli.conftest import Cli, Spawner
from tests.support.eventually import eventually_sync

APP = "tests.cli.inbox_app:agent"


def asked(cli: Cli, id: str) -> None:
    """Wait until the question is open and its run is parked."""
    eventually_sync(lambda: id in cli.ok("inbox", "ls", "-q").lines, what=f"{id} is open")
    eventually_sync(lambda: cli("run", "show", id.partition("/")[0], "-q").out.strip() == "parked")


def test_questions_are_listed_shown_and_answered(cli: Cli, spawn: Spawner) -> None:
    assert "no open questions to finance" in cli.ok("inbox", "ls", "--to", "finance").err
    spawn("agent", "--app", APP).says(" ready ")
    cli.ok("run", "start", "refund", "order:=7", "--id", "r7")
    asked(cli, "r7/ask.0")
    assert re.search(r"r7/ask\.0 +finance +\S+ +\S+ +Refund order 7\?", cli.ok("inbox", "ls").out)
    assert cli.ok("inbox", "ls", "--to", "sales").out == ""
    item = cli.ok("inbox", "ls", "--to", "finance", "--json").json
    assert item == cli.ok("inbox", "show", "r7/ask.0", "--json").json
    assert (item["question"], item["options"], item["run"]) == ("Refund order 7?", ["refund", "refuse"], "r7")
    assert "inbox answer r7/ask.0 refuse -N" in cli.ok("inbox", "show", "r7/ask.0").err
    output = cli.ok("run", "explain", "r7").out
    assert re.match(
        r"parked: waits for an answer from finance \(for \S+\): Refund order 7\? \(streammesh inbox show r", output
    )
    answer = cli.ok("inbox", "answer", "r7/ask.0", "refund", "--by", "jane", "--note", "damaged in transit")
    assert answer.out == "r7/ask.0\n"
    asked(cli, "r7/ask.1")
    assert re.search(r"succeeded .* jane via cli: damaged in transit", cli.ok("run", "show", "r7").out)
    (step,) = [item for item in cli.ok("run", "show", "r7", "--json").json["steps"] if item["path"] == "ask.0"]
    assert [step[name] for name in ("to", "by", "via", "note")] == ["finance", "jane", "cli", "damaged in transit"]
    assert "amount:=JSON reason=VALUE" in cli.ok("inbox", "show", "r7/ask.1").err
    mine = cli.ok("inbox", "answer", "r7/ask.1", "amount:=480", "reason=broken", "--json").json
    assert mine == {"id": "r7/ask.1", "by": getpass.getuser()}
    asked(cli, "r7/ask.2")
    cli.ok("inbox", "answer", "r7/ask.2", "no, thanks")
    assert cli.ok("run", "wait", "r7", "--timeout", "10s").json == ["refund", 480, "broken", "no, thanks"]
    kinds = [item["type"] for item in cli.ok("events", "--type", "ask.", "--json").objects]
    assert kinds == ["ask.opened", "ask.answered"] * 3


def test_commands_printed_by_show_work_in_a_shell(cli: Cli, spawn: Spawner) -> None:
    options = ["a|b", "it's $HOME", "--later"]
    spawn("agent", "--app", APP).says(" ready ")
    for index, option in enumerate(options):
        id = f"c{index}"
        cli.ok("run", "start", "choose", f"options:={json.dumps(options)}", "--id", id)
        asked(cli, f"{id}/ask.0")
        command = cli.ok("inbox", "show", id).err.splitlines()[1 + index]
        script = 'streammesh() { printf "%s\\n" "$@"; }; ' + command
        arguments = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout
        cli.ok(*arguments.splitlines())
        assert cli.ok("run", "wait", id, "--timeout", "10s").json == option


def test_answer_given_while_no_agent_is_running_is_accepted(cli: Cli, spawn: Spawner) -> None:
    agent = spawn("agent", "--app", APP)
    agent.says(" ready ")
    cli.ok("run", "start", "refund", "order:=7", "--id", "r7")
    asked(cli, "r7/ask.0")
    agent.send(signal.SIGKILL)
    agent.ends()
    cli.ok("inbox", "answer", "r7/ask.0", "refuse", "--by", "jane")
    second = cli("inbox", "answer", "r7/ask.0", "refund", "--by", "bob")
    assert (second.code, second.out) == (6, "")
    assert "jane has already answered question r7/ask.0" in second.err
    spawn("agent", "--app", APP)
    assert cli.ok("run", "wait", "r7", "--timeout", "20s").json == ["refuse"]


def test_invalid_answer_unknown_question_and_closed_question_have_distinct_exit_codes(cli: Cli, spawn: Spawner) -> None:
    missing = cli("inbox", "answer", "nowhere/ask.0", "yes")
    assert (missing.code, missing.out) == (4, "")
    assert "there is no question nowhere/ask.0" in missing.err
    assert cli("inbox", "show", "nowhere").code == 4
    spawn("agent", "--app", APP).says(" ready ")
    cli.ok("run", "start", "refund", "order:=7", "--id", "r7")
    asked(cli, "r7/ask.0")
    for words, says in [
        (["perhaps"], "expected one of refund, refuse"),
        ([], "expected one answer, as in these examples:\n  streammesh inbox answer r7/ask.0 refund -N"),
        (["refund", "refuse"], "expected one answer"),
        (["-p", "{"], "answer"),
    ]:
        outcome = cli("inbox", "answer", "r7/ask.0", *words)
        assert (outcome.code, outcome.out) == (2, ""), outcome
        assert says in outcome.err
    cli.ok("inbox", "answer", "r7/ask.0", "-p", '"refund"')
    asked(cli, "r7/ask.1")
    invalid = cli("inbox", "answer", "r7/ask.1", "amount=much")
    assert (invalid.code, "amount: expected an integer, got a string" in invalid.err) == (2, True)
    cli.ok("run", "terminate", "r7")
    assert cli("inbox", "answer", "r7/ask.1", "amount:=1").code == 6
    assert cli.ok("inbox", "ls", "--json").out == ""


def test_question_is_declined_once_with_a_note(cli: Cli, spawn: Spawner) -> None:
    spawn("agent", "--app", APP).says(" ready ")
    cli.ok("run", "start", "refund", "order:=7", "--id", "r7")
    asked(cli, "r7/ask.0")
    declined = cli.ok("inbox", "decline", "r7", "--by", "jane", "--note", "not mine", "--json")
    assert declined.json == {"id": "r7/ask.0", "by": "jane"}
    assert "Declined" in cli("run", "wait", "r7", "--timeout", "20s").err
    assert re.search(r"declined .* by jane via cli: not mine", cli.ok("run", "show", "r7").out)
    assert "jane has already" in cli("inbox", "decline", "r7/ask.0").err
