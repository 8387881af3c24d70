"""`run fork`, `run retry`, `run skip`, `run graph`, `run show --depth` and `run replay`."""

from __future__ import annotations

from streammesh.cli.views.run_graph import Node, dot, mermaid, tree
from streammesh.inspection.runs.run_history import Step
from tests.cli.conftest import PRESS, Cli
from tests.cli.test_run import in_state


def test_fork_keeps_completed_steps_and_skip_supplies_a_step_result(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["ab"]', "--id", "forked", "--signal", "approved=1")
    press.ok("run", "wait", "forked", "--timeout", "10s")
    assert press.ok("run", "fork", "forked", "--from", "basename.0", "--id", "copy").out == "copy\n"
    assert press.ok("run", "wait", "copy", "--timeout", "10s").json == "AB (ink, 1)"
    assert "already exists" in press.ok("run", "fork", "forked", "--from", "basename.0", "--id", "copy").err
    assert press.ok("run", "show", "copy", "--json").json["forked_of"] == "forked"
    unknown = press("run", "fork", "forked", "--from", "x.0")
    assert unknown.code == 4
    assert "0:set-type.0, basename.0" in unknown.err
    press.ok("run", "start", "absent", "--id", "lonely")
    in_state(press, "lonely", "parked")
    assert press("run", "skip", "lonely", "x.0").code == 4
    press.ok("run", "skip", "lonely", "nobody-offers-this.0", "--result", '{"done":1}', "--by", "ada")
    press.ok("run", "wait", "lonely", "--timeout", "10s")
    assert 'nobody-offers-this.0 = {"done": 1} by ada' in press.ok("run", "history", "lonely").out
    assert press("run", "skip", "lonely", "nobody-offers-this.0").code == 6


def test_run_retry_selects_failed_runs_by_header_and_records_who_retried(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["torn"]', "--id", "torn-2", "--header", "shift=night")
    in_state(press, "torn-2", "failed")
    assert press.ok("run", "retry", "--header", "shift=night", "--dry-run").lines == ["torn-2"]
    assert press.ok("run", "retry", "--header", "shift=night", "--yes", "--by", "ada").lines == ["torn-2"]
    in_state(press, "torn-2", "failed")
    shown = press.ok("run", "show", "torn-2").out
    assert "retry by ada" in shown
    assert "night" in shown
    assert "by ada: 0:set-type.0" in press.ok("run", "history", "torn-2").out
    press.ok("run", "graph", "torn-2")
    (letter,) = press.ok("dead", "ls", "-q", "-c", "set-type").lines
    assert "streammesh run retry torn-2" in press("dead", "replay", letter).err
    press.ok("dead", "rm", letter)


def test_retrying_the_dead_task_of_a_failed_run_exits_6_and_suggests_run_fork(press: Cli) -> None:
    """By itself it would be cancelled at once: the words say so, and the command that they name does it."""
    press.ok("run", "start", "page", 'words:=["torn"]', "--id", "torn-1")
    assert press("run", "wait", "torn-1", "--timeout", "10s").code == 1
    (letter,) = press.ok("dead", "ls", "-q", "-c", "set-type").lines
    cure = "run fork torn-1 --from 0:set-type.0"
    for words in (("dead", "replay"), ("task", "retry")):
        refused = press(*words, letter)
        assert (refused.code, refused.out) == (6, "")
        assert f"would repeat: streammesh {cure} --dry-run" in refused.err
    assert press.ok("dead", "ls", "-q", "-c", "set-type").lines == [letter]
    press.ok(*cure.split(), "--id", "again", "--input", '{"words": ["ink"]}')
    in_state(press, "again", "parked")
    press.ok("run", "terminate", "again")
    press.ok("dead", "rm", letter)


def test_replay_checks_app_code_against_a_journal(press: Cli) -> None:
    press.ok("run", "start", "dry", "--id", "drying")
    in_state(press, "drying", "parked")
    same = press.ok("run", "replay", "drying", "--app", PRESS, "--prefixes")
    assert "matches: 2 records, and the code waits" in same.out
    other = press("run", "replay", "drying", "--app", "tests.cli.workflow_app:changed")
    assert other.code == 1
    assert "the journal has timer 'timer' at path 'timer.0'" in other.err
    assert "workflow_app.py:" in other.err
    told = press("run", "replay", "drying", "--app", "tests.cli.workflow_app:changed", "--json")
    assert (told.code, told.json["ok"]) == (1, False)
    journal = press.ok("run", "history", "drying", "--json").out
    again = press("run", "replay", "--app", PRESS, "--journal", "-", "--json", stdin=journal)
    assert again.json == {"run": "drying", "ok": True, "records": 2, "ended": None, "asks": [], "remark": None}
    assert press("run", "replay", "drying", "--app", "tests.cli.workflow_app:later").code == 2
    assert press("run", "replay", "--app", PRESS).code == 2
    press.ok("run", "cancel", "drying")


def test_replay_detects_code_that_no_longer_waits_for_a_signal(press: Cli) -> None:
    press.ok("run", "start", "draft", "--id", "drafted")
    in_state(press, "drafted", "parked")
    assert "the code waits" in press.ok("run", "replay", "drafted", "--app", PRESS, "--prefixes").out
    other = press("run", "replay", "drafted", "--app", "tests.cli.workflow_app:changed")
    assert (other.code, "the code ends where an earlier execution continued" in other.err) == (1, True)
    press.ok("run", "cancel", "drafted")


def test_graph_renders_a_run_in_every_format(press: Cli) -> None:
    press.ok("run", "start", "page", 'words:=["a","b"]', "--id", "drawn", "--signal", "approved=1")
    press.ok("run", "wait", "drawn", "--timeout", "10s")
    text = press.ok("run", "graph", "drawn").out.splitlines()
    assert text[0] == "page drawn  succeeded"
    assert [line[:3] for line in text[1:4]] == ["├─ ", "├─ ", "└─ "]
    # The last answer let it go on.
    place = next(number for number, line in enumerate(text) if "basename.0" in line)
    assert text[place].lstrip("│ ").startswith("↓  basename.0  succeeded")
    assert ":set-type.0  succeeded" in text[place - 1]
    drawn = press.ok("run", "graph", "drawn", "--format", "json").json
    after = {step["key"]: step["after"] for step in drawn["steps"]}
    assert after["0:set-type.0"] is None
    assert after["basename.0"] in ("0:set-type.0", "1:set-type.0")
    chart = press.ok("run", "graph", "drawn", "--format", "mermaid").out
    assert chart.startswith('flowchart TD\n  n0(["page drawn<br>succeeded"])\n')
    assert chart.count("-->") == 3
    digraph = press.ok("run", "graph", "drawn", "--format", "dot").out
    assert digraph.count("->") == 3
    assert digraph.count("{") == digraph.count("}") == 1
    assert press("run", "graph", "no-such-run").code == 4


def test_graph_prints_sequential_steps_unindented_and_escapes_labels() -> None:
    steps = [Step("step", "s", f"s.{n}", "succeeded") for n in range(3_000)]
    nodes = [Node(step.path, steps[n - 1].path if n else "", step) for n, step in enumerate(steps)]
    lines = list(tree("long", nodes))
    assert len(lines) == 3_001
    assert {line[:3] for line in lines[1:]} == {"↓  "}
    assert list(tree("empty", [])) == ["empty"]
    odd = Node("a", "", Step("call", "a", "a", "failed", error='say "no"\\ <b>#'))
    assert '"a<br>failed · say #quot;no#quot;\\ #lt;b#gt;#35;"' in "\n".join(mermaid("t", [odd]))
    assert '"a\\nfailed · say \\"no\\"\\\\ <b>#"' in "\n".join(dot("t", [odd]))


def test_run_show_expands_child_runs_to_the_given_depth_and_explains_unfinished_steps(press: Cli) -> None:
    press.ok("run", "start", "book", 'pages:=["a"]', "--id", "bound")
    in_state(press, "bound:p0", "parked")
    in_state(press, "bound", "parked")
    assert "0:set-type.0" not in press.ok("run", "show", "bound").out
    deep = press.ok("run", "show", "bound", "--depth", "2").out
    assert "0:set-type.0" in deep
    assert "waits for signal approved" in deep
    (child,) = press.ok("run", "show", "bound", "--depth", "1", "--json").json["children"]
    assert (child["id"], child["steps"][0]["agent"]) == ("bound:p0", "press.1")
    press.ok("run", "cancel", "bound")
    press.ok("run", "start", "absent", "--id", "gone")
    in_state(press, "gone", "parked")
    (step,) = press.ok("run", "show", "gone", "--json").json["steps"]
    assert "no live agent" in step["why"]
    assert "no live agent" in press.ok("run", "show", "gone").out
    press.ok("run", "terminate", "gone")
