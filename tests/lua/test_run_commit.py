"""run_commit: continuing, parking, ending, effects, fencing and lost replies. Also how step results reach a run."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.lua.run_shard import CLIENT, Doing, Runs, child, task, timer
from tests.lua.shard import KEEP, POISON, Shard, again, cancelled, complete, dead, expire, fail, reject, release

CALL = {"what": "call", "path": "x.0", "name": "x", "after": 0}
ANEW = {"what": "start", "workflow": "w", "version": 1, "input": {"n": 2}, "generation": 1}


@pytest.fixture
def runs(shard: Shard) -> Runs:
    return Runs(shard)


# -- words


def test_commit_appends_to_the_journal_enqueues_the_step_task_and_keeps_the_run_running(runs: Runs) -> None:
    one = runs.running()
    assert runs.commit(Doing(one, records=[CALL], effects=[task()])) == [["ok"]]
    assert runs.state() == "running"
    assert runs.told() == [("call", "x")]
    assert runs.open() == {"x.0": "task r:x.0"}
    assert runs.wakes() == [one.entry]


def test_commit_returns_signals_that_arrived_since_the_agent_last_read_the_journal(runs: Runs) -> None:
    one = runs.running()
    runs.signal("a")
    ((word, told),) = runs.commit(Doing(one, records=[CALL], seen=1))
    assert (word, json.loads(told)["name"]) == ("ok", "a")
    assert runs.told() == [("signal", "a"), ("call", "x")]


@pytest.mark.parametrize("then", ["park", "succeeded", "failed", "cancelled", "again", "stuck"])
def test_commit_that_would_park_or_end_a_run_changes_nothing_if_the_journal_has_unread_records(
    runs: Runs, then: str
) -> None:
    one = runs.running()
    runs.signal("a")
    before = runs.shard.dump()
    ((word, told),) = runs.commit(Doing(one, then, "1", records=[ANEW], effects=[task(), timer()], seen=1))
    assert (word, json.loads(told)["name"]) == ("more", "a")
    assert runs.shard.dump() == before
    assert runs.do(one, then, "1", records=[ANEW]) == "ok"


def test_claim_reports_how_many_journal_records_an_earlier_execution_may_have_read(runs: Runs) -> None:
    one = runs.running()
    assert one.read == 0
    assert runs.do(one, "park", records=[CALL]) == "ok"
    runs.signal("a")
    two = runs.take()
    assert (two.read, len(two.journal)) == (1, 3)
    # It reads the signal, and is lost before it has committed anything.
    assert runs.shard.run("run_give_up", "ann.1", "r", two.attempt, "why", "failed", 9) == "queued"
    runs.signal("b")
    three = runs.take()
    assert (three.read, len(three.journal)) == (1, 4)
    assert runs.do(three, "stuck", "why") == "ok"
    runs.signal("c")
    assert runs.act("resume")
    four = runs.take()
    assert (four.read, len(four.journal)) == (4, 5)
    assert runs.do(four, "again", records=[ANEW]) == "ok"
    assert runs.take().read == 0


def test_parked_run_has_no_entry_in_the_workflow_queue(runs: Runs) -> None:
    one = runs.running()
    assert runs.do(one, "park") == "ok"
    assert runs.state() == "parked"
    assert runs.wakes() == []
    assert runs.shard.pending("runs:w") == {}
    assert runs.renew(one)[0] == ["run r 1"]


@pytest.mark.parametrize("state", ["succeeded", "failed", "cancelled"])
def test_finished_run_records_its_outcome_once_notifies_waiting_clients_and_gets_a_ttl(runs: Runs, state: str) -> None:
    one = runs.running(waiters="c-8 c-9")
    value = '{"n":1}' if state == "succeeded" else 'b"oom'
    assert runs.do(one, state, value) == "ok"
    head = runs.head()
    assert (head["state"], head["result" if state == "succeeded" else "error"]) == (state, value)
    end = runs.journal()[-1]
    assert (end["what"], end["state"], end.get("result", end.get("error"))) == (
        "end",
        state,
        {"n": 1} if state == "succeeded" else 'b"oom',
    )
    for client in ("c-8", "c-9"):
        (reply,) = runs.shard.replies(client)
        assert reply == {"id": "run r", "state": state, "value": value}
    assert 0 < runs.shard.ttl("run:r") <= KEEP
    assert 0 < runs.shard.ttl("journal:r") <= KEEP
    assert runs.wakes() == []
    assert runs.shard.pending("runs:w") == {}
    assert runs.do(one, "failed", "late", number="9") == "fenced"


@pytest.mark.parametrize("close", ["cancel", "terminate", "abandon"])
def test_run_end_cancels_open_steps_timers_and_children(runs: Runs, close: str) -> None:
    one = runs.running()
    runs.do(one, effects=[task(), timer(runs.shard.now() + 99_999), child(close=close)])
    assert runs.do(one, "succeeded", "1", number="2") == "ok"
    assert runs.open() == {}
    assert runs.shard.state("r:x.0") == "cancelled"
    assert runs.shard.due() == {}
    assert runs.state("r:k.0") == ("queued" if close == "abandon" else "cancelled")
    runs.wakes("r:k.0", "runs:k")


def test_continue_as_new_resets_the_journal_and_open_steps(runs: Runs) -> None:
    one = runs.running()
    runs.do(one, records=[CALL], effects=[task(), timer(runs.shard.now() + 99_999)])
    assert runs.do(one, "again", records=[ANEW, {"what": "signal", "name": "s"}], number="2") == "ok"
    assert runs.told() == [("signal", "s")]
    assert runs.open() == {}
    assert runs.shard.due() == {}
    assert runs.shard.state("r:x.0") == "cancelled"
    assert len(runs.wakes()) == 1
    assert runs.do(one, number="3") == "fenced"
    two = runs.take("bob.2")
    assert (two.attempt, len(two.journal)) == (2, 2)


def test_step_result_from_before_continue_as_new_is_ignored(runs: Runs) -> None:
    one = runs.running()
    runs.do(one, effects=[task()])
    working = runs.shard.take("wes.1")
    runs.do(one, "again", records=[ANEW], number="2")
    two = runs.take()
    assert runs.do(two, effects=[task("r:g1:x.0")]) == "ok"
    assert runs.shard.settle("wes.1", complete(working, '"old"')) == ["ok"]
    assert runs.told() == []
    assert runs.open() == {"x.0": "task r:g1:x.0"}


# -- fence and lost replies


@pytest.mark.parametrize("then", ["continue", "park", "succeeded", "failed", "cancelled", "stuck", "again"])
def test_repeated_commit_is_applied_once(runs: Runs, then: str) -> None:
    one = runs.running()
    seen = 1
    if then == "continue":
        runs.signal("a")
    item = Doing(one, then, "1", records=[ANEW if then == "again" else CALL], effects=[task(), child()], seen=seen)
    first = runs.commit(item)
    before = runs.shard.dump()
    assert runs.commit(item) == first
    assert runs.shard.dump() == before


@pytest.mark.parametrize("then", ["continue", "park", "succeeded", "stuck", "again"])
def test_commit_from_another_agent_or_attempt_is_rejected_and_changes_nothing(runs: Runs, then: str) -> None:
    one = runs.running()
    before = runs.shard.dump()
    effects = [task(), timer(), child(), ("status", "status", "{}")]
    assert runs.do(one, then, "1", agent="bob.2", records=[CALL], effects=effects) == "fenced"
    assert runs.commit(Doing(one, then, "1", [CALL], effects, attempt=7)) == [["fenced"]]
    assert runs.shard.dump() == before


# -- effects


def test_step_task_is_linked_to_its_run(runs: Runs) -> None:
    one = runs.running()
    runs.do(one, effects=[task("r:x.0", "x.0", '{"n":1}', "priority", "normal", "header.k", "v")])
    record = runs.shard.record("r:x.0")
    assert (record["state"], record["run"], record["step"], record["payload"]) == ("queued", "r", "x.0", '{"n":1}')
    assert runs.shard.take("wes.1").fields["k"] == "v"


def test_step_fails_if_another_task_already_has_its_task_id(runs: Runs) -> None:
    runs.shard.new("r:x.0", payload='{"other":1}')
    one = runs.running()
    runs.do(one, effects=[task()])
    assert runs.open() == {}
    assert runs.told() == [("failed", "x.0")]
    assert "already" in runs.journal()[-1]["error"]


def test_queue_key_of_the_wrong_redis_type_fails_the_step_without_affecting_other_runs(runs: Runs) -> None:
    runs.shard.redis.set(runs.shard.key("tasks:x"), "text")
    one, two = runs.running("r1"), runs.running("r2")
    assert runs.commit(Doing(one, effects=[task("r1:x.0")]), Doing(two, "succeeded", "1")) == [["ok"], ["ok"]]
    assert runs.told("r1") == [("failed", "x.0")]
    assert runs.state("r2") == "succeeded"
    runs.shard.redis.delete(runs.shard.key("tasks:x"))


def test_a_timer_fires_once_and_not_early(runs: Runs) -> None:
    runs.parked("r", timer(runs.shard.now() + 60_000))
    assert runs.shard.fire()[0] == 0
    assert runs.state() == "parked"
    assert runs.shard.fire(ahead=99_999) == (1, "")
    assert runs.told() == [("fired", "timer.0")]
    assert len(runs.wakes()) == 1
    assert runs.open() == {}
    assert runs.shard.fire(ahead=99_999) == (0, "")


def test_relative_timer_counts_from_the_commit_and_absolute_timer_keeps_its_due_time(runs: Runs) -> None:
    """The run's own time is that of its last event: an hour ago, or of a clock that was an hour ahead."""
    one = runs.running()
    now = runs.shard.now()
    hour = 3_600_000
    spans = [("timer", f"timer.{n}", at + 5_000, 5_000) for n, at in enumerate((now - hour, now, now + hour))]
    runs.do(one, effects=[*spans, timer(now + 7_000, "timer.3"), timer(now - hour, "timer.4")])
    due = [int(said.split()[1]) - now for _, said in sorted(runs.open().items())]
    assert all(5_000 <= one < 6_000 for one in due[:3])
    assert due[3:] == [7_000, -hour]
    assert runs.shard.fire()[0] == 1
    assert runs.told() == [("fired", "timer.4")]


def test_timers_with_the_same_due_time_fire_in_creation_order(runs: Runs) -> None:
    paths = [f"{n}:timer.0" for n in range(12)]
    runs.parked("r", *(("timer", path, 1, 60_000) for path in paths))
    runs.shard.fire(ahead=99_999)
    assert runs.told() == [("fired", path) for path in paths]


def test_cancelled_timer_never_fires(runs: Runs) -> None:
    one = runs.running()
    runs.do(one, effects=[timer(5)])
    runs.do(one, effects=[("drop", "timer.0", "timer")], number="2")
    assert runs.shard.due() == {}
    assert runs.open() == {}
    runs.do(one, effects=[("drop", "timer.0", "timer")], number="3")
    assert runs.told() == []


def test_step_abandoned_by_the_workflow_is_cancelled_without_a_journal_record(runs: Runs) -> None:
    one = runs.running()
    runs.do(one, effects=[task()])
    runs.do(one, effects=[("drop", "x.0", "task r:x.0")], number="2")
    assert runs.shard.state("r:x.0") == "cancelled"
    assert runs.told() == []


def test_child_result_is_delivered_to_its_parent(runs: Runs) -> None:
    runs.parked("r", child())
    assert runs.open() == {"k.0": "child r:k.0 cancel"}
    kid = runs.take("bob.2", stream="runs:k")
    assert runs.do(kid, "succeeded", '{"n":1}', agent="bob.2") == "ok"
    assert runs.told() == [("done", "k.0")]
    assert runs.journal()[-1]["result"] == {"n": 1}
    assert runs.open() == {}
    assert len(runs.wakes()) == 1


def test_awaiting_a_finished_child_delivers_its_outcome_immediately(runs: Runs) -> None:
    runs.do(_kid(runs), "failed", "no")
    one = runs.running()
    assert runs.do(one, "park", effects=[child()]) == "ok"
    assert runs.told() == [("failed", "k.0")]
    assert len(runs.wakes()) == 1, "parked with something unread it would wait for ever"


def _kid(runs: Runs) -> Any:
    runs.start("r:k.0", workflow="k")
    return runs.take(stream="runs:k")


def test_child_awaited_by_two_steps_delivers_its_result_to_both(runs: Runs) -> None:
    runs.parked("r", child(path="k.0"), child(path="k.1"))
    assert runs.do(runs.take(stream="runs:k"), "succeeded", "1") == "ok"
    assert sorted(runs.told()) == [("done", "k.0"), ("done", "k.1")]


def test_status_set_by_a_workflow_is_readable_as_soon_as_it_is_committed(runs: Runs) -> None:
    runs.do(runs.running(), effects=[("status", "status", '{"n":1}')])
    assert runs.head()["status"] == '{"n":1}'


# -- what tells a run of its step


ENDS = {
    "complete": (lambda one: complete(one, '{"n":1}'), "done"),
    "reject": (lambda one: reject(one, "no"), "failed"),
    "dead": (lambda one: dead(one, "lost"), "failed"),
    "cancel": (lambda one: cancelled(one), "failed"),
    "expire": (lambda one: expire(one), "failed"),
}


@pytest.mark.parametrize("verb", ENDS)
def test_step_outcome_is_journaled_once(runs: Runs, verb: str) -> None:
    make, word = ENDS[verb]
    runs.parked("r", task())
    one = runs.shard.take("wes.1")
    assert runs.shard.settle("wes.1", make(one)) == ["ok"]
    runs.shard.settle("wes.1", make(one))
    assert runs.told() == [(word, "x.0")]
    assert runs.open() == {}
    assert len(runs.wakes()) == 1
    if word == "failed":
        assert runs.journal()[-1]["state"] == runs.shard.state("r:x.0")


@pytest.mark.parametrize("make", [fail, again, release], ids=lambda make: make.__name__)
def test_step_failure_that_will_be_retried_is_not_journaled(runs: Runs, make: Any) -> None:
    runs.parked("r", task())
    runs.shard.settle("wes.1", make(runs.shard.take("wes.1")))
    assert runs.told() == []
    assert runs.state() == "parked"
    runs.shard.fire(ahead=99_999)
    assert runs.shard.settle("wes.1", complete(runs.shard.take("wes.1"))) == ["ok"]
    assert runs.told() == [("done", "x.0")]


def test_externally_cancelled_step_is_journaled_as_failed(runs: Runs) -> None:
    runs.parked("r", task())
    assert runs.shard.cancel("r:x.0") == ["ok"]
    assert runs.journal()[-1]["state"] == "cancelled"
    assert runs.shard.cancel("r:x.0") == ["closed cancelled"]
    assert runs.told() == [("failed", "x.0")]


def test_step_is_journaled_as_failed_if_its_task_expires_or_keeps_crashing_agents(runs: Runs) -> None:
    runs.parked("r", task("r:x.0", "x.0", "{}", "deadline", "1"), task("r:x.1", "x.1"))
    taken = runs.shard.take("wes.1")
    assert taken.id == "r:x.1"
    assert runs.told() == [("failed", "x.0")]
    before = "wes.1"
    for n in range(POISON + 1):
        runs.shard.crash(before)
        for one in runs.shard.claim(f"w{n}.1", orphans=[("tasks:x", before)]):
            runs.shard.run("task_try_alone", f"w{n}.1", one.id, one.attempt, "now")
        before = f"w{n}.1"
    assert runs.told() == [("failed", "x.0"), ("failed", "x.1")]
    assert runs.journal()[-1]["state"] == "dead"


def test_step_task_of_a_terminated_run_is_cancelled_instead_of_taken_over_if_its_agent_crashes(runs: Runs) -> None:
    runs.parked("r", task())
    runs.shard.wait("c-7", "r:x.0")
    runs.shard.take("wes.1")
    runs.act("terminate")
    assert runs.shard.record("r:x.0")["cancel"] == "its run"
    runs.shard.redis.hdel(runs.shard.key("task:r:x.0"), "cancel")
    runs.shard.crash("wes.1")
    assert runs.shard.claim("bob.2", orphans=[("tasks:x", "wes.1")]) == []
    assert runs.shard.state("r:x.0") == "cancelled"
    assert [reply["state"] for reply in runs.shard.replies("c-7")] == ["cancelled"]


def test_step_result_notifies_the_agent_that_still_runs_the_workflow(runs: Runs) -> None:
    one = runs.running()
    runs.do(one, effects=[task()])
    runs.shard.settle("wes.1", complete(runs.shard.take("wes.1"), '"r"'))
    (nudge,) = runs.shard.replies(CLIENT)
    assert json.loads(nudge["value"])["result"] == "r"
    assert runs.wakes() == [one.entry]


# -- what a workflow gives out


def test_replay_does_not_stream_output_chunks_again_even_if_the_workflow_code_has_changed(runs: Runs) -> None:
    one, later = runs.running(), 1 << 20
    first = ("emit", "emit", "a.0", 0, "1", "2"), ("emit", "emit", "a.0", 2, "3")
    runs.commit(Doing(one, effects=[*first]))
    # Another agent begins behind the last record. Its code gives out more after the first event.
    again = ("emit", "emit", "a.0", 0, "1", "2", "3", "4"), ("emit", "emit", "a.0", later, "5")
    runs.commit(Doing(one, effects=[*again], number="2"))
    runs.commit(Doing(one, effects=[("emit", "emit", "a.1", 0, "1")], number="3"))
    given = [entry["chunks"] for entry in runs.shard.entries("chunks:run r").values()]
    assert given == ["[1,2]", "[3]", "[5]", "[1]"]
