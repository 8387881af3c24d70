"""Questions from runs to people. Only one answer counts, and a closed question leaves no data."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from tests.lua.run_shard import Doing, Runs, question
from tests.lua.shard import Shard


@pytest.fixture
def runs(shard: Shard) -> Runs:
    return Runs(shard)


def told(runs: Runs) -> list[tuple[str, str]]:
    """The events of questions: what happened to which one."""
    return [(one["type"], one["question"]) for one in runs.shard.events() if one["type"].startswith("ask.")]


def test_open_question_is_listed_and_its_answer_records_the_author(runs: Runs) -> None:
    runs.parked("r", question(options=["yes", "no"]))
    assert runs.asks() == ["r ask.0"]
    (event,) = runs.shard.events("ask.opened")
    assert (event["run"], event["question"], event["to"]) == ("r", "r/ask.0", "finance")
    assert runs.answer("maybe") == "not_an_option"
    assert runs.answer({"yes": "yes"}) == "not_an_option"
    assert (runs.state(), runs.asks()) == ("parked", ["r ask.0"])
    assert runs.answer("yes") == "ok"
    record = runs.journal()[-1]
    assert [record[name] for name in ("what", "of", "result", "by", "via", "note")] == [
        "done",
        "ask.0",
        "yes",
        "jane",
        "cli",
        "a note",
    ]
    assert (runs.state(), len(runs.wakes()), runs.open(), runs.asks()) == ("queued", 1, {}, [])
    assert runs.shard.events("ask.answered")[0]["by"] == "jane"


def test_first_answer_wins_and_the_second_caller_learns_who_answered(runs: Runs) -> None:
    runs.parked("r", question())
    assert runs.answer("yes", by="jane doe") == "ok"
    before = runs.shard.dump()
    assert runs.answer("no", by="bob") == "answered jane doe"
    assert runs.shard.dump() == before
    runs.act("terminate")
    assert runs.answer("no", by="bob") == "answered jane doe"


def test_answer_repeated_after_a_lost_reply_is_recorded_once(runs: Runs) -> None:
    runs.parked("r", question())
    assert [runs.answer(word="w1"), runs.answer(word="w1"), runs.answer(word="w2")] == ["ok", "ok", "answered jane"]
    assert [one["what"] for one in runs.journal()] == ["start", "done"]


def test_answer_is_rejected_unless_the_question_is_open(runs: Runs) -> None:
    assert runs.answer() == "missing"
    runs.parked("r", ("wait", "hold.0", "operator"))
    assert runs.answer(path="hold.0") == "not_open"
    assert runs.answer() == "not_open"
    runs.act("terminate")
    assert runs.answer() == "closed cancelled"


def test_expired_question_rejects_answers_before_its_timer_fires(runs: Runs) -> None:
    runs.parked("r", question(lasts=1))
    while runs.shard.now() <= next(iter(runs.shard.due().values())):
        pass
    assert runs.answer() == "expired"
    assert runs.shard.fire()[0] == 1
    assert (runs.told()[-1], runs.state()) == (("fired", "ask.0"), "queued")
    assert runs.answer() == "not_open"


def by_drop(runs: Runs, taken: Any) -> None:
    runs.cancel()
    runs.do(runs.take(), effects=[("drop", "ask.0", "ask")], number="8")


def by_end(runs: Runs, taken: Any) -> None:
    runs.signal()
    runs.do(runs.take(), "succeeded", "1", number="8")


def by_again(runs: Runs, taken: Any) -> None:
    runs.signal()
    start = {"what": "start", "workflow": "w", "version": 1, "input": {}}
    runs.commit(Doing(runs.take(), "again", records=[start], number="8"))


WAYS: dict[str, tuple[Callable[[Runs, Any], object], str]] = {
    "answered": (lambda runs, _: runs.answer(), "answered"),
    "expired": (lambda runs, _: runs.shard.fire(ahead=90_000), "expired"),
    "skipped": (lambda runs, _: runs.shard.run("run_skip_step", "r", "ask.0", "1", "ada", "w"), "withdrawn"),
    "given up": (by_drop, "withdrawn"),
    "ended": (by_end, "withdrawn"),
    "continued as new": (by_again, "withdrawn"),
    "terminated": (lambda runs, _: runs.act("terminate"), "withdrawn"),
    "replaced": (lambda runs, _: runs.start(policy="replace"), "withdrawn"),
}


@pytest.mark.parametrize("way", WAYS)
def test_closing_a_question_removes_its_data_and_emits_one_event(runs: Runs, way: str) -> None:
    leave, how = WAYS[way]
    taken = runs.parked("r", question(lasts=60_000))
    assert runs.shard.due() != {}
    leave(runs, taken)
    assert (runs.asks(), runs.open(), runs.shard.due()) == ([], {}, {})
    assert told(runs) == [("ask.opened", "r/ask.0"), (f"ask.{how}", "r/ask.0")]


@pytest.mark.parametrize("verb", ["pause", "stuck"])
def test_paused_or_stuck_run_keeps_its_question_and_accepts_the_answer(runs: Runs, verb: str) -> None:
    runs.parked("r", question())
    if verb == "pause":
        runs.act("pause")
    else:
        runs.signal()
        runs.do(runs.take(), "stuck", "why", number="8")
    assert runs.asks() == ["r ask.0"]
    assert runs.answer() == "ok"
    assert (runs.state(), runs.wakes(), runs.asks()) == ("paused" if verb == "pause" else "stuck", [], [])
    assert runs.told()[-1] == ("done", "ask.0")


def test_run_audit_restores_the_deleted_index_entry_and_timer_of_an_open_question(runs: Runs) -> None:
    runs.parked("r", question(lasts=60_000))
    due = runs.shard.due()
    runs.shard.redis.delete(runs.shard.key("asks"), runs.shard.key("due"))
    while not runs.asks():
        runs.shard.run("run_audit", 500, 0, 100)
    assert runs.shard.due() == due
    assert len(runs.shard.events("run.mended")) == 2


def test_clock_jump_does_not_extend_a_question_timeout(runs: Runs) -> None:
    runs.parked("r", question(lasts=60_000, options=["100 %s", "%d"]))
    (member,) = runs.shard.due()
    ahead = runs.shard.now() + 10**9
    runs.shard.redis.zadd(runs.shard.key("due"), {member: ahead})
    assert runs.shard.run("due_correct", "0", 100)[1] == 1
    due = runs.shard.due()[member]
    assert due <= runs.shard.now() + 60_000
    word, said, lasts, body = runs.open()["ask.0"].split(" ", 3)
    assert (word, said, lasts, json.loads(body)["options"]) == ("ask", str(due), "60000", ["100 %s", "%d"])
