"""The `run` commands: start, inspect, signal, wait for and end runs on an agent subprocess."""

from __future__ import annotations

import re

import pytest

from tests.cli.conftest import PRESS, Cli, Spawner
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually_sync


def state(cli: Cli, id: str) -> str:
    return cli("run", "show", id, "-q").out.strip()


def in_state(cli: Cli, id: str, wanted: str) -> None:
    eventually_sync(lambda: state(cli, id) == wanted, what=f"{id} is {wanted}")


def explained(cli: Cli, id: str) -> tuple[str, str, str]:
    said = cli.ok("run", "explain", id, "--json").json
    return said["state"], said["cause"], said["text"]


def test_start_prints_the_id_and_wait_prints_the_result(press: Cli) -> None:
    assert press.ok("run", "start", "page", 'words:=["ab"]', "--id", "first").out == "first\n"
    in_state(press, "first", "parked")
    assert press.ok("run", "signal", "first", "approved", "-p", '"ada"').out == "first\n"
    assert press.ok("run", "wait", "first", "--timeout", "10s").json == "AB (ink, ada)"
    assert press.ok("run", "wait", "first", "--json").json == {
        "id": "first",
        "state": "succeeded",
        "result": "AB (ink, ada)",
    }
    fresh = press.ok("run", "start", "page", "-p", '{"words": []}', "--json").json
    assert fresh["created"]
    press.ok("run", "terminate", fresh["id"])


def test_run_update_prints_the_return_value_of_the_workflow_update_handler(press: Cli) -> None:
    press.ok("run", "start", "draft", "--id", "draft")
    assert press.ok("run", "update", "draft", "write", "word=once", "--timeout", "10s").out == "1\n"
    again = press.ok("run", "update", "draft", "write", "word=upon", "--update-id", "u", "--json").json
    assert again == {"id": "draft", "update": "write", "answer": 2}
    assert press.ok("run", "update", "draft", "write", "-p", '{"word": "upon"}', "--update-id", "u").out == "2\n"
    refused = press("run", "update", "draft", "write", "word=once")
    assert (refused.code, refused.err) == (1, "error: that word is there already\n")
    late = press("run", "update", "draft", "nobody-answers", "--timeout", "50ms")
    assert late.code == 5
    in_state(press, "draft", "parked")
    assert "update write" in explained(press, "draft")[2]
    press.ok("run", "signal", "draft", "done")
    assert press.ok("run", "wait", "draft", "--timeout", "10s").json == "once upon"


def test_start_can_send_a_signal_and_wait_for_the_result(press: Cli) -> None:
    done = press.ok(
        "run", "start", "page", 'words:=["x"]', "--signal", 'approved={"by":"ada"}', "--wait", "--timeout", "10s"
    )
    assert done.json == "X (ink, {'by': 'ada'})"


def test_run_start_with_an_existing_id_follows_the_on_conflict_option(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["a"]', "--id", "twice")
    again = press.ok("run", "start", "page", 'words:=["a"]', "--id", "twice", "--signal", "approved")
    assert again.out == "twice\n"
    assert "a run with this ID already exists" in again.err
    assert "the signals were sent to it" in again.err
    assert press.ok("run", "wait", "twice", "--timeout", "10s").json == "A (ink, None)"
    assert press.ok("run", "start", "page", 'words:=["a"]', "--id", "twice", "--json").json == {
        "id": "twice",
        "created": False,
    }
    refused = press("run", "start", "page", 'words:=["a"]', "--id", "twice", "--on-conflict", "fail")
    assert (refused.code, refused.out) == (6, "")
    assert "run twice already exists" in refused.err
    press.ok("run", "start", "page", 'words:=["b"]', "--id", "twice", "--on-conflict", "replace")
    eventually_sync(lambda: press.ok("run", "show", "twice", "--json").json["input"] == {"words": ["b"]})
    press.ok("run", "terminate", "twice")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["start", "page", "--timeout", "1s"], "--timeout requires --wait"),
        (["start", "page@x"], "invalid version in 'page@x'"),
        (["start", "page@0"], "invalid version in 'page@0'"),
        (["start", "page@2", "--version", "1"], "page@2 conflicts with --version 1"),
        (["start", "Page!"], "invalid workflow 'Page!'"),
        (["start", "page", "words"], "invalid payload argument 'words'"),
        (["start", "page", "--signal", "=1"], "invalid --signal '=1'; expected NAME=JSON"),
        (["start", "page", "--signal", "approved=yes"], "payload of signal 'approved'"),
        (["start", "page", "--version", "0"], "--version"),
        (["start", "page", "--id", "a b"], "invalid run id 'a b'"),
        (["show", "a b"], "invalid run id 'a b'"),
        (["signal", "x", "approved", "-p", "{"], "payload"),
        (["ls", "--state", "odd"], "--state"),
    ],
)
def test_invalid_arguments_exit_2(press: Cli, arguments: list[str], says: str) -> None:
    outcome = press("run", *arguments)
    assert (outcome.code, outcome.out) == (2, ""), outcome
    assert says in outcome.err


@pytest.mark.parametrize(
    "verb", ["show", "explain", "history", "wait", "cancel", "terminate", "pause", "resume", "signal", "update"]
)
def test_unknown_run_exits_4(press: Cli, verb: str) -> None:
    outcome = press("run", verb, "nowhere", *(["approved"] if verb in ("signal", "update") else []))
    assert (outcome.code, outcome.out) == (4, ""), outcome
    assert "there is no run nowhere" in outcome.err


@pytest.mark.full
def test_unreachable_server_exits_3(press: Cli) -> None:
    for arguments in (["ls"], ["start", "page"], ["show", "x"]):
        assert press("run", *arguments, url=f"redis://{CLOSED}").code == 3


def test_show_prints_the_step_tree_and_what_the_run_is_waiting_for(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["one","two"]', "--id", "tree")
    in_state(press, "tree", "parked")
    text = press.ok("run", "show", "tree").out
    for pattern in (
        r"run +tree",
        r"state +parked",
        r'input +\{"words": \["one", "two"\]\}',
        r'status +\{"words": 2\}',
        r"STEP +WHAT +STATE +TOOK +AGENT +ATTEMPT",
        r'└─ 0:set-type\.0 +call set-type +succeeded +[\d.]+s +press\.1 +1 +"ONE"',
        r'└─ 1:set-type\.0 +call set-type +succeeded +[\d.]+s +press\.1 +1 +"TWO"',
        r"parked: waits for signal approved \(for [\d.]+s\)",
    ):
        assert re.search(pattern, text), (pattern, text)
    seen = press.ok("run", "show", "tree", "--json").json
    assert (seen["state"], seen["workflow"], seen["cause"]) == ("parked", "page", "signal")
    assert [(wait["kind"], wait["name"]) for wait in seen["waits"]] == [("signal", "approved")]
    assert [(step["path"], step["state"], step["agent"], step["attempt"], step["value"]) for step in seen["steps"]] == [
        ("0:set-type.0", "succeeded", "press.1", 1, "ONE"),
        ("1:set-type.0", "succeeded", "press.1", 1, "TWO"),
    ]
    press.ok("run", "signal", "tree", "approved", "by=ada")
    press.ok("run", "wait", "tree")
    after = press.ok("run", "show", "tree", "--json").json
    assert [step["what"] for step in after["steps"]] == ["call", "call", "signal", "step"]
    assert after["steps"][2]["value"] == {"by": "ada"}
    assert after["result"] == "ONE TWO (ink, {'by': 'ada'})"
    assert re.search(r"succeeded: [\d.]+s ago on press\.1", press.ok("run", "show", "tree").out)
    assert "the newest 1 of 4 steps" in press("run", "show", "tree", "--limit", "1").err


def test_show_prints_timers_and_children(press: Cli) -> None:
    press.ok("run", "start", "dry", "--id", "timed")
    in_state(press, "timed", "parked")
    assert re.search(r"timer\.0 +timer sleep +waiting +- +- +- +due ", press.ok("run", "show", "timed").out)
    assert explained(press, "timed")[1] == "timer"
    assert re.search(r"waits for timer timer\.0 \(in (59m\d\ds|1h00m)\)", explained(press, "timed")[2])
    press.ok("run", "start", "book", 'pages:=["x"]', "--id", "bound")
    in_state(press, "bound:p0", "parked")
    in_state(press, "bound", "parked")
    assert re.search(r"page\.0 +child page +parked .* run bound:p0", press.ok("run", "show", "bound").out)
    assert "waits for child page (run bound:p0)" in explained(press, "bound")[2]
    assert press.ok("run", "show", "bound:p0", "--json").json["parent"] == "bound"
    press.ok("run", "signal", "bound:p0", "approved")
    assert press.ok("run", "wait", "bound").json == ["X (ink, None)"]
    press.ok("run", "terminate", "timed")


def test_explain_reports_that_a_run_waits_for_a_capability_that_no_agent_offers(press: Cli) -> None:
    press.ok("run", "start", "absent", "--id", "absent")
    in_state(press, "absent", "parked")
    state, word, text = explained(press, "absent")
    assert (state, word) == ("parked", "call")
    assert re.search(r"waits for nobody-offers-this \(task absent~\w+/nobody-offers-this\.\w+\), queued: ", text)
    assert "no live agent offers nobody-offers-this" in text
    press.ok("run", "terminate", "absent")


def test_history_prints_the_journal(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["one"]', "--id", "told", "--signal", "approved=1", "--wait")
    lines = press.ok("run", "history", "told").lines
    assert all(
        word in line for word, line in zip(["start", "signal", "call", "done", "step", "end"], lines[1:], strict=True)
    )
    assert 'page version 1 {"words": ["one"]}' in lines[1]
    assert 'set-type at 0:set-type.0 with {"word": "one"}' in lines[3]
    assert '0:set-type.0 = "ONE"' in lines[4]
    records = press.ok("run", "history", "told", "--json").objects
    assert [record["what"] for record in records] == ["start", "signal", "call", "done", "step", "end"]
    raw = press.redis("LRANGE", f"{{{press.namespace}}}:journal:told", 0, -1)
    assert len(raw) == len(records)


def test_signals_are_buffered_and_deduplicated_by_id(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["a"]', "--id", "signalled")
    assert press.ok("run", "signal", "signalled", "other", "a:=1", "--signal-id", "s1", "-q").err == ""
    twice = press.ok("run", "signal", "signalled", "other", "a:=1", "--signal-id", "s1")
    assert "was already accepted" in twice.err
    assert press.ok("run", "signal", "signalled", "approved", "--json").json == {
        "id": "signalled",
        "signal": "approved",
        "verdict": "ok",
    }
    press.ok("run", "wait", "signalled")
    late = press("run", "signal", "signalled", "approved")
    assert (late.code, late.out) == (6, "")
    assert "has already finished" in late.err


def test_wait_distinguishes_failure_cancellation_and_timeout(press: Cli) -> None:
    failed = press("run", "start", "page", 'words:=["smudge"]', "--id", "smudged", "--wait")
    assert (failed.code, failed.out) == (1, "")
    assert "smudged failed: StepFailed: cannot be read" in failed.err
    said = press("run", "wait", "smudged", "--json")
    assert (said.code, said.json["state"]) == (1, "failed")
    assert re.search(r"0:set-type\.0 +call set-type +failed .* cannot be read", press.ok("run", "show", "smudged").out)
    assert "failed: StepFailed: cannot be read; " in press.ok("run", "explain", "smudged").out
    press.ok("run", "start", "dry", "--id", "slow")
    in_state(press, "slow", "parked")
    late = press("run", "wait", "slow", "--timeout", "100ms")
    assert (late.code, late.out) == (5, "")
    assert "no result after 0.1 s, parked: waits for timer" in late.err
    assert "streammesh run wait slow" in late.err
    assert press("run", "wait", "slow", "--timeout", "100ms", "--json").json["state"] == "parked"
    press.ok("run", "terminate", "slow", "--by", "ada")
    assert "cancelled: terminated by ada" in press("run", "wait", "slow").err


def test_cancel_runs_cleanup_and_terminate_does_not(press: Cli) -> None:
    press.ok("run", "start", "dry", "--id", "tidy")
    in_state(press, "tidy", "parked")
    assert press.ok("run", "cancel", "tidy", "--by", "ada").out == "tidy\n"
    in_state(press, "tidy", "cancelled")
    whats = [record["what"] for record in press.ok("run", "history", "tidy", "--json").objects]
    assert whats == ["start", "timer", "cancel", "call", "done", "end"]
    assert "cancelled by ada" in press.ok("run", "explain", "tidy").out
    for verb in ("cancel", "terminate", "pause", "resume"):
        closed = press("run", verb, "tidy")
        assert (closed.code, closed.out) == (6, "")
        assert "run tidy has already finished" in closed.err
        assert press("run", verb, "tidy", "--json").json["verdict"] == "closed"
    press.ok("run", "start", "dry", "--id", "untidy")
    in_state(press, "untidy", "parked")
    assert press.ok("run", "terminate", "untidy", "--json").json == {"id": "untidy", "verdict": "ok"}
    assert "call" not in [record["what"] for record in press.ok("run", "history", "untidy", "--json").objects]


def test_pause_cancel_resume_and_terminate_act_on_all_runs_that_match_a_filter(press: Cli) -> None:
    for number in range(3):
        press.ok("run", "start", "dry", "--id", f"many-{number}", "--header", f"batch={number % 2}")
        in_state(press, f"many-{number}", "parked")
    press.ok("run", "start", "page", 'words:=["a"]', "--id", "other", "--header", "batch=0")
    in_state(press, "other", "parked")
    batch = ["--workflow", "dry", "--header", "batch=0"]
    for arguments in ([], ["many-0", "--all"]):
        assert "to select the runs to cancel, give exactly one of these" in press("run", "cancel", *arguments).err
    unasked = press("run", "pause", *batch)
    assert (unasked.code, unasked.out) == (2, "")
    assert "2 runs match; pass --yes to pause them" in unasked.err
    dry = press.ok("run", "pause", *batch, "--dry-run")
    assert (sorted(dry.lines), dry.err) == (["many-0", "many-2"], "2 would be paused\n")
    assert sorted(press.ok("run", "pause", *batch, "--yes").lines) == ["many-0", "many-2"]
    assert [state(press, id) for id in ("many-0", "many-1", "many-2", "other")] == [
        "paused",
        "parked",
        "paused",
        "parked",
    ]
    late = press.ok("run", "cancel", "--workflow", "dry", "--yes", "--json")
    assert sorted(one["id"] for one in late.objects) == ["many-0", "many-1", "many-2"]
    assert "2 of them are paused or stuck and stop only when resumed" in late.err
    assert "2 resumed" in press.ok("run", "resume", "--all", "--yes").err
    for number in range(3):
        in_state(press, f"many-{number}", "cancelled")
    assert "no runs match" in press.ok("run", "resume", "--state", "stuck", "--yes").err
    assert press.ok("run", "terminate", "--since", "1h", "--state", "parked", "-w", "page", "-y").lines == ["other"]


def test_run_can_be_paused_and_resumed(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["a"]', "--id", "halted")
    in_state(press, "halted", "parked")
    assert press.ok("run", "pause", "halted", "--by", "ada").out == "halted\n"
    assert "nothing to pause" in press.ok("run", "pause", "halted").err
    state, word, text = explained(press, "halted")
    assert (state, word) == ("paused", "paused")
    assert re.match(r"paused by ada [\d.]+s ago; streammesh run resume halted", text)
    press.ok("run", "signal", "halted", "approved")
    assert press("run", "wait", "halted", "--timeout", "300ms").code == 5
    press.ok("run", "resume", "halted")
    press.ok("run", "wait", "halted", "--timeout", "10s")
    press.ok("run", "start", "dry", "--id", "awake")
    in_state(press, "awake", "parked")
    assert "nothing to resume" in press.ok("run", "resume", "awake").err
    press.ok("run", "terminate", "awake")


def test_ls_shows_states_workflows_and_versions(press: Cli) -> None:
    warned = press.ok("run", "start", "page", "words:=[]", "--id", "ls-queued", "--version", "2")
    assert "no live agent has version 2 of page (available: absent, book, draft, dry, page)" in warned.err
    assert press.ok("run", "start", "page", "--version", "2", "--id", "ls-quiet", "-q").err == ""
    press.ok("run", "start", "dry", "--id", "ls-parked")
    press.ok("run", "start", "page", 'words:=["a"]', "--id", "ls-done", "--signal", "approved", "--wait")
    in_state(press, "ls-parked", "parked")
    states = {one["id"]: one["state"] for one in press.ok("run", "ls", "--json").objects}
    assert (states["ls-queued"], states["ls-parked"], states["ls-done"]) == ("queued", "parked", "succeeded")
    newest = press.ok("run", "ls", "-q").lines
    assert newest.index("ls-done") < newest.index("ls-parked") < newest.index("ls-queued")
    assert press.ok("run", "ls", "-q", "-s", "parked", "-w", "dry").lines == ["ls-parked"]
    assert set(press.ok("run", "ls", "-q", "-w", "page@2").lines) == {"ls-queued", "ls-quiet"}
    assert set(press.ok("run", "ls", "-q", "-s", "open").lines) == {"ls-queued", "ls-quiet", "ls-parked"}
    assert press.ok("run", "ls").lines[0].split() == ["RUN", "STATE", "WORKFLOW", "ACTIVATION", "AGENT", "STARTED"]
    assert "the newest 2; use --limit" in press.ok("run", "ls", "--limit", "2").err
    state, word, text = explained(press, "ls-queued")
    assert (state, word) == ("queued", "nobody")
    assert "no live agent has version 2 of page (available: version 1 on press.1)" in text
    screen = press.ok("info", "--sample", "0").out
    assert "runs: 0 running · 1 parked · 2 queued (! 2 page@2, which no live agent has) · 0 stuck" in screen
    numbers = press.ok("info", "--sample", "0", "--json").json["runs"]
    assert numbers == {
        "queued": 2,
        "running": 0,
        "parked": 1,
        "paused": 0,
        "stuck": 0,
        "failed": len(press.ok("run", "ls", "-q", "-s", "failed").lines),
        "failed_complete": True,
        "nobody": {"page@2": 2},
        "complete": True,
    }
    judged = press("doctor", "--json")
    assert judged.code == 1
    (fault,) = [one for one in judged.json["findings"] if one["subject"] == "nobody"]
    assert fault["text"].startswith("2 runs wait for page@2, which no live agent has in version 2")
    assert "version 1" in fault["text"]
    press.ok("run", "terminate", "ls-queued", "ls-quiet", "ls-parked")


def test_start_accepts_a_version_after_the_name(cli: Cli) -> None:
    cli.ok("run", "start", "page@2", "--id", "second")
    cli.ok("run", "start", "page@2", "--version", "2", "--id", "both")
    cli.ok("run", "start", "page@1", "--id", "first")
    versions = [cli.ok("run", "show", id, "--json").json.get("version", 1) for id in ("second", "both", "first")]
    assert versions == [2, 2, 1]


def test_ls_without_runs_prints_only_a_hint(cli: Cli) -> None:
    assert cli.ok("run", "ls").out == ""
    assert "no runs; start one" in cli("run", "ls").err
    assert cli.ok("run", "ls", "--json").objects == []


def test_agents_show_lists_workflows(press: Cli) -> None:
    assert press.ok("agents", "show", "press", "--json").json["workflows"] == ["absent", "book", "draft", "dry", "page"]
    assert re.search(r"workflows +absent book draft dry page", press.ok("agents", "show", "press").out)


def test_a_run_started_by_redis_cli_is_listed_while_it_waits(cli: Cli, spawn: Spawner) -> None:
    cli.ok("run", "start", "page", "--id", "known", "-q")
    stream = f"{{{cli.namespace}}}:runs:page"
    entry = cli.redis("XADD", stream, "*", "payload", '{"words":["raw"]}')
    raw, known = cli.ok("run", "ls", "-q").lines
    assert known == "known"
    assert raw.endswith(entry)
    cli.ok("run", "terminate", "known")
    spawn("agent", "--app", PRESS).says(" ready ")
    in_state(cli, raw, "parked")
    cli.ok("run", "signal", raw, "approved")
    assert cli.ok("run", "wait", raw).json == "RAW (ink, None)"


def test_run_stuck_on_changed_code_reports_the_location(cli: Cli, spawn: Spawner) -> None:
    first = spawn("agent", "--app", PRESS)
    first.says(" ready ")
    cli.ok("run", "start", "dry", "--id", "changed")
    in_state(cli, "changed", "parked")
    first.kill()
    spawn("agent", "--app", "tests.cli.workflow_app:changed").says(" ready ")
    cli.ok("run", "cancel", "changed")
    in_state(cli, "changed", "stuck")
    state, word, text = explained(cli, "changed")
    assert (state, word) == ("stuck", "stuck")
    assert "timer.0" in text
    assert "workflow_app.py:" in text
    assert "fix the code, then: streammesh run resume changed" in text
    assert cli.ok("run", "show", "changed").lines[-1].startswith("stuck: ")
    judged = {one["subject"]: one for one in cli("doctor", "--json").json["findings"]}
    assert judged["stuck runs"]["verdict"] == "fault"
    assert "1 stuck" in cli.ok("info", "--sample", "0").out


def test_run_resumes_in_a_second_attempt_after_its_agent_is_killed(cli: Cli, spawn: Spawner) -> None:
    agent = spawn("agent", "--app", PRESS)
    agent.says(" ready ")
    cli.ok("run", "start", "page", 'words:=["a"]', "--id", "orphan")
    in_state(cli, "orphan", "parked")
    agent.popen.kill()
    agent.popen.wait()
    cli.ok("run", "signal", "orphan", "approved")

    def nobody() -> bool:
        return explained(cli, "orphan")[:2] == ("queued", "nobody")

    eventually_sync(nobody)
    spawn("agent", "--app", PRESS).says(" ready ")
    assert cli.ok("run", "wait", "orphan", "--timeout", "20s").json == "A (ink, None)"
    assert cli.ok("run", "show", "orphan", "--json").json["attempt"] == 2


@pytest.mark.parametrize("word", ["run", "workflows"])
def test_keys_command_prints_redis_cli_examples_for_runs_without_placeholders(press: Cli, word: str) -> None:
    listed = press.ok("keys", word, "--json").objects
    lines = [line for one in listed for line in one["lines"]]
    assert lines
    assert not any("<" in line for line in lines)


def test_run_ls_applies_the_since_option_and_the_top_command_counts_parked_runs(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["a"]', "--id", "seen-by-top")
    in_state(press, "seen-by-top", "parked")
    assert "seen-by-top" in press.ok("run", "ls", "--since", "2026-01-01", "-q").out.split()
    assert press.ok("run", "ls", "--since", "2999-01-01T00:00:00Z", "-q").out == ""
    assert re.search(r"^runs: .*\d+ parked", press.ok("top", "--interval", "100ms", "--count", "1").out, re.M)
    assert press.ok("top", "--interval", "100ms", "--count", "1", "--json").json["runs"]["parked"] >= 1
    press.ok("run", "terminate", "seen-by-top")
