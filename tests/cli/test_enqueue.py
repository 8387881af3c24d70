"""`enqueue` and `call`: one task, many tasks, ids, delays, results and the exit code of each outcome."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cli.conftest import Cli, Spawner
from tests.support.eventually import eventually_sync


def test_enqueue_prints_only_the_task_id(cli: Cli) -> None:
    outcome = cli.ok("enqueue", "greet", "name=Ada", "times:=2", "-q")
    (id,) = outcome.lines
    record = cli.ok("task", "show", id, "--json").json
    assert (record["state"], record["payload"]) == ("queued", {"name": "Ada", "times": 2})


def test_enqueue_deduplicates_by_id_and_exits_6_if_the_payload_differs(cli: Cli) -> None:
    assert cli.ok("enqueue", "greet", "name=Ada", "--id", "a").out == "a\n"
    again = cli("enqueue", "greet", "name=Ada", "--id", "a")
    assert (again.code, again.out) == (0, "a\n")
    assert "already queued" in again.err
    assert cli.ok("enqueue", "greet", "name=Ada", "--id", "a", "--json").json == {"id": "a", "created": False}
    other = cli("enqueue", "greet", "name=Bob", "--id", "a")
    assert (other.code, other.out) == (6, "")
    assert "with a different payload; use a new ID" in other.err


def test_delay_priority_header_and_deadline_options_are_stored_in_the_task_record(cli: Cli) -> None:
    cli.ok("enqueue", "greet", "--id", "later", "--in", "5m", "--priority", "high", "--header", "tenant=blue")
    record = cli.ok("task", "show", "later", "--json").json
    assert (record["state"], record["priority"], record["header.tenant"]) == ("delayed", "high", "blue")
    cli.ok("enqueue", "greet", "--id", "at", "--at", "2100-01-01T00:00:00Z", "--deadline", "2100-01-02")
    record = cli.ok("task", "show", "at", "--json").json
    assert record["due"] == 4102444800000
    assert record["deadline"] > record["due"]


def test_unique_and_debounce_options_merge_calls_into_one_task(cli: Cli) -> None:
    assert cli.ok("enqueue", "greet", "--unique", "k", "--id", "a", "--in", "5m").lines == ["a"]
    again = cli.ok("enqueue", "greet", "--unique", "k", "--within", "1h")
    assert again.lines == ["a"]
    assert "already delayed: a task with this unique key" in again.err
    assert cli.ok("enqueue", "greet", "--unique", "k", "--replace", "--id", "b").lines == ["b"]
    assert (cli.state("a"), cli.state("b")) == ("cancelled", "queued")
    (first,) = cli.ok("enqueue", "greet", "names:=[1]", "--debounce", "5m", "--longest", "1h", "--collect").lines
    later = cli.ok("enqueue", "greet", "names:=[2]", "--debounce", "5m", "--collect")
    assert later.lines == [first]
    assert "merged into an existing debounced task" in later.err
    assert cli.ok("task", "show", first, "--json").json["payload"] == {"names": [1, 2]}


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--in", "5m", "--at", "2100-01-01"], "--in cannot be combined with --at"),
        (["--in", "soon"], "is not a duration"),
        (["--priority", "urgent"], "'urgent' is not one of"),
        (["--id", "no spaces"], "invalid task id 'no spaces'"),
        (["-p", "[1]"], "the payload is a JSON array; expected an object"),
        (["-p", '{"a": NaN}'], "the payload is not JSON"),
        (["-p", "@nowhere.json"], "cannot be read from nowhere.json"),
        (["--header", "x"], "expected name=value"),
        (["--id-from", "x"], "--id-from requires --lines"),
        (["--lines", "a=b"], "cannot be combined with name=value arguments"),
        (["--within", "5m"], "require --unique KEY"),
        (["--collect"], "require --debounce DURATION"),
        (["--lines", "--unique", "a"], "cannot be combined with --unique"),
        (["--unique", "a", "--debounce", "5s"], "not both"),
    ],
)
def test_invalid_input_exits_2_with_a_hint(cli: Cli, arguments: list[str], says: str) -> None:
    outcome = cli("enqueue", "greet", *arguments)
    assert (outcome.code, outcome.out) == (2, "")
    assert says in outcome.err


def test_payload_is_read_from_stdin_or_a_file(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "p.json"
    file.write_text('{"name": "file"}')
    for source, stdin, expected in [("-", '{"name": "stdin"}\n', "stdin"), (f"@{file}", "", "file")]:
        id = cli.ok("enqueue", "greet", "-p", source, stdin=stdin).out.strip()
        assert cli.ok("task", "show", id, "--json").json["payload"] == {"name": expected}


def test_enqueue_warns_if_no_agent_offers_the_capability(cli: Cli, shop: Cli) -> None:
    assert "no live agent offers greet (offered: none)" in cli("enqueue", "greet").err
    typo = shop("enqueue", "greeet")
    assert typo.code == 0
    assert "no live agent offers greeet; did you mean greet?" in typo.err
    assert shop("enqueue", "greeet", "-q").err == ""


def test_lines_option_enqueues_one_task_per_line(cli: Cli, tmp_path: Path) -> None:
    lines = "".join(json.dumps({"n": n, "key": f"k{n}"}) + "\n" for n in range(2500)) + "\n"
    outcome = cli.ok("enqueue", "greet", "--lines", "-p", "-", "--id-from", "key", stdin=lines)
    assert outcome.lines == [f"k{n}" for n in range(2500)]
    assert "2500 enqueued" in outcome.err
    file = tmp_path / "lines"
    file.write_text(lines)
    again = cli.ok("enqueue", "greet", "--lines", "-p", f"@{file}", "--id-from", "key", "--json")
    assert again.objects[7] == {"id": "k7", "created": False}
    assert "0 enqueued, 2500 already existed" in again.err


def test_invalid_line_is_reported_and_the_others_are_enqueued(cli: Cli) -> None:
    outcome = cli("enqueue", "greet", "--lines", stdin='{"n": 1}\n\n{"n": 2}\n[3]\n{"n": 4}\n')
    assert (outcome.code, len(outcome.lines)) == (2, 3)
    assert "line 4: the payload is a JSON array" in outcome.err
    assert "part of the input was not enqueued: line 4; fix and resubmit only that part" in outcome.err
    assert len(cli.ok("task", "ls", "-q").lines) == 3


def test_every_invalid_line_number_is_reported(cli: Cli) -> None:
    outcome = cli("enqueue", "greet", "--lines", stdin="[]\n" * 30 + "{}\n[]\n")
    assert outcome.err.count("the payload is a JSON array") == 20
    assert "part of the input was not enqueued: line 1-30, 32; fix and resubmit only that part" in outcome.err


def test_line_with_an_existing_id_and_a_different_payload_exits_6(cli: Cli) -> None:
    cli.ok("enqueue", "greet", "--lines", "--id-from", "id", stdin='{"id": "a", "n": 1}\n')
    outcome = cli("enqueue", "greet", "--lines", "--id-from", "id", stdin='{"id": "a", "n": 2}\n{"id": "b"}\n')
    assert (outcome.code, outcome.lines) == (6, ["b"])
    assert "line 1: task a already exists" in outcome.err


@pytest.mark.parametrize("line", ['{"other": 1}', '{"id": null}', '{"id": "no spaces"}', '{"id": true}'])
def test_line_with_an_invalid_id_exits_2(cli: Cli, line: str) -> None:
    outcome = cli("enqueue", "greet", "--lines", "--id-from", "id", stdin=line)
    assert (outcome.code, outcome.out) == (2, "")
    assert "line 1: invalid id (field 'id')" in outcome.err


def test_call_prints_the_result(shop: Cli) -> None:
    assert shop.ok("call", "greet", "name=Ada", "times:=2").json == {"hello": "AdaAda"}
    assert shop.ok("call", "headers", "--header", "tenant=blue").json == {"tenant": "blue"}
    output = shop.ok("call", "greet", "name=Ada", "--id", "known", "--json").json
    assert output == {"id": "known", "state": "succeeded", "result": {"hello": "Ada"}}
    again = shop.ok("call", "greet", "name=Ada", "--id", "known")
    assert again.json == {"hello": "Ada"}
    assert "task known already exists" in again.err
    assert shop("call", "greet", "name=Bob", "--id", "known").code == 6


@pytest.mark.parametrize(
    ("arguments", "code", "state", "says"),
    [
        (["refuse"], 1, "failed", "the shop is closed"),
        (["broken", "text=x"], 1, "dead", "ValueError: cannot do this: x"),
        (["greet", "nme=Ada"], 1, "dead", "name"),
        (["hold", "seconds:=30", "--timeout", "200ms"], 5, "open", "streammesh task wait"),
        (["hold", "seconds:=30", "--deadline", "300ms"], 1, "expired", "deadline"),
    ],
)
def test_call_reports_the_task_outcome_and_exit_code(
    shop: Cli, arguments: list[str], code: int, state: str, says: str
) -> None:
    plain, output = shop("call", *arguments), shop("call", *arguments, "--json")
    assert (plain.code, plain.out, output.code) == (code, "", code)
    assert f" {state}: " in plain.err
    assert says in plain.err
    assert (output.json["state"], says in output.json["error"]) == (state, True)
    for id in shop.ok("task", "ls", "-q", "--state", "running").lines:
        shop("task", "cancel", id)


def test_to_option_addresses_an_agent_by_id_or_name(shop: Cli) -> None:
    (agent,) = shop.ok("agents", "ls", "-q").lines
    assert shop.ok("call", "greet", "name=a", "--to", agent).json == {"hello": "a"}
    assert shop.ok("call", "greet", "name=b", "--to", "shop").json == {"hello": "b"}
    outcome = shop("call", "greet", "name=c", "--to", "shpo")
    assert outcome.code == 4
    assert f"no live agent has the id or name 'shpo'; live agents: {agent}" in outcome.err


def test_ctrl_c_exits_call_with_130_and_reports_that_the_task_continues(spawn: Spawner, cli: Cli) -> None:
    import signal

    caller = spawn("call", "greet", "name=Ada", "--id", "patient")
    eventually_sync(lambda: cli.state("patient") == "queued")
    caller.says("no live agent offers greet")
    caller.send(signal.SIGINT)
    assert caller.ends() == 130
    assert "task patient continues; to keep waiting: streammesh task wait patient" in caller.err
    assert "Traceback" not in caller.err


def test_line_that_is_not_utf_8_fails_without_affecting_other_lines(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "lines").write_bytes(b'{"n": 1}\n{"n": "M\xfcller"}\n{"n": 3}\n')
    outcome = cli("enqueue", "greet", "--lines", "-p", f"@{tmp_path / 'lines'}")
    assert (outcome.code, len(outcome.lines)) == (2, 2)
    assert "line 2: the payload is not UTF-8" in outcome.err
