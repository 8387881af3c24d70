"""run_start, wake-up claims, run_deliver and run_act: valid and invalid state transitions of runs."""

from __future__ import annotations

import json

import pytest

from streammesh.wire.retention import RUN_RETENTION
from tests.lua.run_shard import CLIENT, Doing, Runs, child, task, timer
from tests.lua.shard import LEASE, POISON, Shard


@pytest.fixture
def runs(shard: Shard) -> Runs:
    return Runs(shard)


# -- start


def test_new_run_has_one_queue_entry_and_a_start_record_in_its_journal(runs: Runs) -> None:
    assert runs.start(input='{"n":1}', signals=["go"], waiters="c-9") == "ok"
    head = runs.head()
    assert (head["state"], head["capability"], head["version"], head["waiters"]) == ("queued", "w", "1", "c-9")
    assert len(runs.wakes()) == 1
    first, second = runs.journal()
    assert (first["what"], first["workflow"], first["version"], first["input"]) == ("start", "w", 1, {"n": 1})
    assert second == {"what": "signal", "name": "go", "payload": None, "at": first["at"]}
    assert runs.shard.ttl("run:r") == -1


def test_each_workflow_version_has_a_separate_queue(runs: Runs) -> None:
    runs.start(version=2)
    assert len(runs.wakes(stream="runs:w@2")) == 1
    assert runs.claim() == []
    assert runs.take(stream="runs:w@2").id == "r"


def test_start_with_an_existing_id_reuses_the_run_or_reports_a_conflict_depending_on_the_policy(runs: Runs) -> None:
    runs.start()
    before = runs.shard.dump()
    assert runs.start() == "attached queued"
    assert runs.start(policy="fail") == "conflict queued"
    assert runs.shard.dump() == before
    one = runs.take()
    runs.do(one, "succeeded", "1")
    assert runs.start() == "attached succeeded"
    assert runs.start(policy="fail") == "conflict succeeded"


def test_replacing_a_run_rejects_commits_from_the_agent_that_was_executing_the_old_run(runs: Runs) -> None:
    one = runs.parked("r", task(), timer(runs.shard.now() + 99_999), child())
    runs.signal()
    one = runs.take("bob.2")
    life = runs.journal()[0]["life"]
    assert runs.start(policy="replace", input='{"n":2}') == "ok"
    assert runs.state() == "queued"
    assert len(runs.wakes()) == 1
    assert runs.open() == {}
    assert runs.shard.state("r:x.0") == "cancelled"
    assert runs.shard.due() == {}
    assert runs.told("r:k.0") == [("cancel", "its parent"), ("end", "cancelled")]
    assert runs.do(one, "succeeded", "1", agent="bob.2", seen=1) == "fenced"
    assert int(runs.journal()[0]["life"], 36) > int(life, 36)
    again = runs.take()
    assert again.attempt > one.attempt


@pytest.mark.parametrize("policy", ["fail", "replace", "again"])
def test_start_repeated_after_a_lost_reply_creates_one_run(runs: Runs, policy: str) -> None:
    assert runs.start(policy=policy, made="one") == "ok"
    life = runs.journal()[0]["life"]
    assert runs.start(policy=policy, made="one") == "ok"
    runs.do(runs.take(), "succeeded", "1")
    assert runs.start(policy=policy, made="one") == "ok"
    assert (runs.state(), runs.journal()[0]["life"]) == ("succeeded", life)
    assert runs.start(policy=policy, made="two") == ("conflict succeeded" if policy == "fail" else "ok")


def test_replacing_a_finished_run_clears_its_ttl_and_error(runs: Runs) -> None:
    runs.do(runs.running(), "failed", "boom")
    assert runs.start(policy="replace") == "ok"
    assert runs.shard.ttl("run:r") == -1
    assert "error" not in runs.head()
    runs.take()


# -- claim


def test_claiming_a_run_returns_its_journal_and_blocks_other_claims(runs: Runs) -> None:
    runs.start(signals=["go"])
    one = runs.take()
    assert (one.id, one.attempt, one.deaths) == ("r", 1, 0)
    assert [json.loads(text)["what"] for text in one.journal] == ["start", "signal"]
    head = runs.head()
    assert (head["state"], head["agent"], head["client"], head["attempt"]) == ("running", "ann.1", CLIENT, "1")
    assert runs.wakes() == [one.entry]
    assert runs.claim() == []
    assert runs.claim("bob.2") == []


def test_run_of_a_crashed_agent_is_taken_over_with_a_new_attempt(runs: Runs) -> None:
    one = runs.running()
    runs.shard.crash("ann.1", "runs:w")
    two = runs.take("bob.2", dead="ann.1")
    assert (two.entry, two.attempt, two.deaths) == (one.entry, 2, 1)
    assert runs.do(one, "succeeded", "1") == "fenced"
    assert runs.do(two, records=[{"what": "patched", "path": "p", "after": 0}], agent="bob.2") == "ok"
    assert "deaths" not in runs.head(), "whoever comes forward is no reason to give up"


def test_run_that_repeatedly_crashes_its_agents_becomes_stuck(runs: Runs) -> None:
    runs.running()
    agents = [f"agent.{n}" for n in range(2 * POISON + 1)]
    before = "ann.1"
    for agent in agents:
        runs.shard.crash(before, "runs:w")
        taken = runs.claim(agent, dead=before)
        if not taken:
            break
        assert runs.shard.run("run_try_alone", agent, "r", taken[0].attempt) == "ok"
        before = agent
    assert runs.state() == "stuck"
    assert "died 6 times" in runs.head()["error"]
    assert runs.wakes() == []
    assert runs.shard.pending("runs:w") == {}
    assert runs.act("resume") == "ok"
    assert runs.take().deaths == 0


def test_second_takeover_of_a_run_waits_until_its_unresponsive_agent_is_confirmed_dead(runs: Runs) -> None:
    """Were it taken from one that is merely silent, the next one would be lost while that one has not ended yet."""
    runs.running()
    runs.shard.crash("ann.1", "runs:w")
    runs.take("bob.2", dead="ann.1")
    runs.shard.age("bob.2", "runs:w", 2 * LEASE)
    assert runs.claim("carl.3", dead="bob.2") == []
    assert runs.shard.run("run_note_blocking", "bob.2", "r", "app.py:7") == "ok"
    assert runs.claim("carl.3", dead="bob.2", gone=True) == []
    assert (runs.state(), "bob.2 until it was declared dead [app.py:7]" in runs.head()["error"]) == ("stuck", True)


def test_agent_crashes_are_not_counted_against_a_run_that_is_waiting_to_run_in_isolation(runs: Runs) -> None:
    taken, before, counted = runs.running(), "ann.1", []
    for number in range(10):
        runs.shard.crash(before, "runs:w")
        taken, before = runs.take(f"agent.{number}", dead=before), f"agent.{number}"
        counted.append(taken.deaths)
    assert counted == [1, *[2] * 9]
    assert runs.shard.run("run_try_alone", before, "r", taken.attempt - 1) == "fenced"
    assert runs.shard.run("run_try_alone", "ann.1", "r", taken.attempt) == "fenced"
    assert runs.shard.run("run_try_alone", before, "r", taken.attempt) == "ok"
    runs.shard.crash(before, "runs:w")
    assert runs.take("bob.2", dead=before).deaths == 3
    runs.shard.crash("bob.2", "runs:w")
    four = runs.take("carl.3", dead="bob.2")
    assert four.deaths == 3, "its turn was in an earlier attempt"
    assert runs.do(four, records=[{"what": "patched", "path": "p", "after": 0}], agent="carl.3") == "ok"
    assert not {"deaths", "tried"} & runs.head().keys()


def test_claim_deletes_queue_entries_that_match_no_queued_run(runs: Runs) -> None:
    runs.parked()
    runs.shard.raw("runs:w", id="r")
    runs.shard.raw("runs:w", id="nobody")
    runs.shard.raw("runs:w", some="thing")
    assert runs.claim() == []
    assert runs.skipped == 3
    assert runs.shard.entries("runs:w") == {} == runs.shard.pending("runs:w")
    assert runs.state() == "parked"


def test_raw_xadd_starts_a_run(runs: Runs) -> None:
    runs.shard.raw("runs:w", id="mine", payload='{"n":1}')
    assert runs.claim() == [], "the group is made at the first claim"
    one = runs.take()
    assert (one.id, one.attempt) == ("mine", 1)
    assert runs.journal("mine")[0]["input"] == {"n": 1}
    assert runs.wakes("mine") == [one.entry]
    assert runs.do(one, "succeeded", "1") == "ok"


def test_prefetched_run_can_be_claimed_only_by_the_agent_that_prefetched_it(runs: Runs) -> None:
    runs.start()
    (entry,) = runs.wakes()
    runs.shard.read("ann.1", "runs:w")
    assert runs.claim("bob.2", given=[entry]) == []
    assert runs.take(given=[entry]).entry == entry


# -- deliver


def test_a_signal_wakes_a_parked_run_once(runs: Runs) -> None:
    runs.parked()
    assert runs.signal("go") == "ok"
    assert runs.state() == "queued"
    assert len(runs.wakes()) == 1
    assert runs.signal("go") == "ok"
    assert len(runs.wakes()) == 1
    assert runs.told() == [("signal", "go"), ("signal", "go")]


def test_signal_delivery_fires_overdue_timers_before_journaling_the_signal(runs: Runs) -> None:
    now = runs.shard.now()
    times = {"later": now + 60_000, "second": now - 2000, "first": now - 5000}
    runs.parked("r", *(("timer", path, due, "") for path, due in times.items()))
    assert runs.signal("go") == "ok"
    assert runs.told() == [("fired", "first"), ("fired", "second"), ("signal", "go")]
    assert list(runs.shard.due()) == ["run r later"]
    assert len(runs.wakes()) == 1


def test_signal_notifies_the_executing_agent(runs: Runs) -> None:
    runs.running()
    assert runs.signal("go", payload='{"n":1}') == "ok"
    (nudge,) = runs.shard.replies(CLIENT)
    assert (nudge["id"], nudge["state"]) == ("run r", "nudge 2")
    assert json.loads(nudge["value"])["payload"] == {"n": 1}
    assert runs.state() == "running"
    assert len(runs.wakes()) == 1


def test_agent_notification_omits_the_content_of_a_long_journal_record(runs: Runs) -> None:
    runs.running()
    assert runs.signal("go", payload=json.dumps("x" * 5000)) == "ok"
    (nudge,) = runs.shard.replies(CLIENT)
    assert nudge["state"] == f"nudge 2 {len(runs.journal_texts()[1])}"
    assert "value" not in nudge


def test_signal_id_is_deduplicated_across_continue_as_new(runs: Runs) -> None:
    one = runs.running()
    assert runs.signal(unique="s1") == "ok"
    assert runs.signal(unique="s1") == "duplicate"
    start = {"what": "start", "workflow": "w", "version": 1, "input": {}}
    assert runs.do(one, "again", records=[start]) == "ok"
    assert runs.signal(unique="s1") == "duplicate"
    assert runs.told() == []


def test_signal_and_cancel_are_not_delivered_to_missing_or_finished_runs(runs: Runs) -> None:
    assert runs.signal() == "missing"
    assert runs.cancel() == "missing"
    runs.do(runs.running(), "succeeded", "1")
    before = runs.shard.dump()
    assert runs.signal(unique="s1") == "closed"
    assert runs.signal(unique="s1") == "closed", "what was refused is not a duplicate"
    assert runs.cancel() == "closed"
    assert runs.shard.dump() == before


def test_cancellation_is_journaled_and_wakes_the_run(runs: Runs) -> None:
    runs.parked()
    assert runs.cancel() == "ok"
    assert runs.told() == [("cancel", "tests")]
    assert len(runs.wakes()) == 1


# -- act


@pytest.mark.parametrize("close", ["cancel", "terminate", "abandon"])
def test_terminate_cancels_the_run_and_its_open_steps(runs: Runs, close: str) -> None:
    runs.shard.running("other")
    runs.parked("r", task(), timer(runs.shard.now() + 99_999), child(close=close))
    assert runs.act("terminate") == "ok"
    assert runs.state() == "cancelled"
    assert runs.head()["error"] == "terminated by tests"
    assert runs.open() == {}
    assert runs.wakes() == []
    assert runs.shard.state("r:x.0") == "cancelled"
    assert runs.shard.due() == {}
    assert runs.state("r:k.0") == ("queued" if close == "abandon" else "cancelled")
    assert (
        runs.told("r:k.0")
        == {
            "cancel": [("cancel", "its parent"), ("end", "cancelled")],
            "terminate": [("end", "cancelled")],
            "abandon": [],
        }[close]
    )
    assert {round(runs.shard.ttl(key) / 1000 / RUN_RETENTION, 2) for key in ("run:r", "journal:r")} == {1}
    assert runs.act("terminate") == "closed cancelled"
    runs.wakes("r:k.0", "runs:k")


def test_terminate_rejects_later_commits_and_renewals_from_the_executing_agent(runs: Runs) -> None:
    one = runs.running()
    assert runs.act("terminate") == "ok"
    before = runs.shard.dump()
    assert runs.do(one, "succeeded", "1", seen=1) == "fenced"
    assert runs.renew(one)[0] == ["run r 1"]
    assert runs.shard.dump() == before
    assert runs.shard.pending("runs:w") == {}


@pytest.mark.parametrize("state", ["queued", "parked"])
def test_paused_run_is_not_woken_until_resumed(runs: Runs, state: str) -> None:
    one = runs.parked() if state == "parked" else None
    if one is None:
        runs.start()
    assert runs.act("pause") == "ok"
    assert runs.act("pause") == "unchanged paused"
    assert runs.wakes() == []
    assert runs.signal() == "ok"
    assert runs.state() == "paused"
    if one:
        assert runs.do(one, "park", number="7") == "fenced"
    assert runs.claim() == []
    assert runs.act("resume") == "ok"
    assert runs.act("resume") == "unchanged queued"
    assert len(runs.wakes()) == 1
    assert len(runs.take().journal) == 2


@pytest.mark.parametrize("how", ["it parks", "it is handed back", "its agent dies"])
def test_pausing_a_running_run_takes_effect_only_when_its_activation_ends(runs: Runs, how: str) -> None:
    one = runs.running()
    assert (runs.act("pause"), runs.act("pause")) == ("ok", "unchanged paused")
    (nudge,) = {entry["state"] for entry in runs.shard.replies(CLIENT)}
    assert (nudge, runs.state()) == ("nudge pause", "running")
    # It may still write the steps that it had begun.
    assert runs.do(one, records=[{"what": "step", "path": "f.0", "name": "f", "result": 1, "after": 0}]) == "ok"
    if how == "it parks":
        assert runs.do(one, "park", number="2") == "ok"
    elif how == "it is handed back":
        assert runs.release(one) == "ok"
        assert runs.claim() == []
    else:
        assert runs.claim("bob.1", dead="ann.1", gone=True) == []
    assert (runs.state(), runs.wakes()) == ("paused", [])
    assert runs.act("resume") == "ok"
    assert len(runs.take().journal) == 2


def test_resume_cancels_a_pending_pause(runs: Runs) -> None:
    one = runs.running()
    assert (runs.act("pause"), runs.act("resume"), runs.act("resume")) == ("ok", "ok", "unchanged running")
    assert runs.do(one, "park") == "ok"
    assert runs.state() == "parked"


def test_resume_requeues_a_stuck_run(runs: Runs) -> None:
    one = runs.running()
    assert runs.do(one, "stuck", "it does not fit") == "ok"
    assert (runs.state(), runs.head()["error"]) == ("stuck", "it does not fit")
    assert runs.wakes() == []
    runs.signal()
    assert runs.state() == "stuck"
    assert runs.act("resume") == "ok"
    assert "error" not in runs.head()
    assert len(runs.take().journal) == 2


def test_terminate_pause_and_resume_report_a_missing_run(runs: Runs) -> None:
    assert [runs.act(verb) for verb in ("terminate", "pause", "resume")] == ["missing"] * 3


# -- giving back, and keeping


def test_run_released_by_its_agent_is_queued_again(runs: Runs) -> None:
    one = runs.running()
    assert runs.release(one) == "ok"
    assert runs.release(one) == "ok", "the reply was lost"
    assert len(runs.wakes()) == 1
    two = runs.take("bob.2")
    assert (two.attempt, two.deaths) == (2, 0)
    assert runs.release(one) == "stale"
    assert runs.do(two, "park", agent="bob.2") == "ok"
    assert runs.release(two, agent="bob.2") == "stale"
    assert runs.state() == "parked"


def test_renew_requeues_a_claimed_run_only_if_its_agent_does_not_report_executing_it(runs: Runs) -> None:
    one = runs.running()
    runs.shard.age("ann.1", "runs:w")
    assert runs.renew(one) == ([], 0)
    assert runs.renew() == ([], 0), "its lease is fresh"
    runs.shard.age("ann.1", "runs:w")
    assert runs.renew() == ([], 1), "a claim whose reply was lost"
    assert len(runs.wakes()) == 1
    assert runs.take("bob.2").attempt == 2
    assert runs.renew(one)[0] == ["run r 1"]


def test_rejected_commit_of_one_run_does_not_affect_other_runs_in_the_same_batch(runs: Runs) -> None:
    taken = [runs.running(f"r{n}") for n in range(4)]
    items = [
        Doing(taken[0], records=[{"what": "call", "path": "x.0", "after": 0}], effects=[task("r0:x.0")]),
        Doing(taken[1], "succeeded", "1", effects=[task("r1:x.0"), timer()], records=[{"what": "timer"}], attempt=9),
        Doing(taken[2], "succeeded", '{"a":1}'),
        Doing(taken[3], "park", effects=[timer(5)]),
    ]
    assert [words[0] for words in runs.commit(*items)] == ["ok", "fenced", "ok", "ok"]
    assert [runs.state(f"r{n}") for n in range(4)] == ["running", "running", "succeeded", "parked"]
    assert [runs.open(f"r{n}") for n in range(4)] == [{"x.0": "task r0:x.0"}, {}, {}, {"timer.0": "timer 5"}]
    assert len(runs.journal("r1")) == 1
    for n in range(4):
        runs.wakes(f"r{n}")


# -- run_give_up


def test_failed_activation_parks_the_run_until_the_backoff_ends(runs: Runs) -> None:
    one, began = runs.running(), runs.shard.now()
    assert runs.shard.run("run_give_up", "ann.1", "r", one.attempt, "it failed", "failed", 3, 30_000) == "parked"
    assert runs.state() == "parked"
    assert runs.shard.run("run_give_up", "ann.1", "r", one.attempt, "it failed", "failed", 3, 30_000) == "fenced"
    due = runs.shard.redis.zscore(runs.shard.key("due"), "wake r")
    assert due is not None
    assert began + 2000 <= due <= runs.shard.now() + 2000
    runs.shard.fire(ahead=2000)
    assert runs.state() == "queued"


def test_run_becomes_stuck_after_the_maximum_number_of_failed_activations(runs: Runs) -> None:
    for number in range(1, 4):
        one = runs.running() if number == 1 else runs.take()
        said = runs.shard.run("run_give_up", "ann.1", "r", one.attempt, "it failed", "failed", 3)
        assert said == ("queued" if number < 3 else "stuck")
        # A lost reply: the second call changes nothing.
        before = runs.shard.dump()
        assert runs.shard.run("run_give_up", "ann.1", "r", one.attempt, "it failed", "failed", 3) == "fenced"
        assert runs.shard.dump() == before
    assert runs.state() == "stuck"
    assert runs.head()["error"] == "it failed"
    assert runs.act("resume") == "ok"
    assert "tries" not in runs.head()


def test_commit_with_new_records_resets_the_count_of_failed_activations(runs: Runs) -> None:
    one = runs.running()
    assert runs.shard.run("run_give_up", "ann.1", "r", one.attempt, "it does not fit", "misfit", 9) == "queued"
    assert runs.head()["misfits"] == "ann.1"
    assert runs.do(runs.take(), records=[{"what": "patched", "path": "patched.0", "name": "p", "after": 0}]) == "ok"
    assert not {"misfits", "tries"} & runs.head().keys()


def test_only_the_agent_that_executes_a_run_can_report_its_activation_as_failed(runs: Runs) -> None:
    one = runs.running()
    assert runs.shard.run("run_give_up", "bob.2", "r", one.attempt, "no", "failed", 3) == "fenced"
    assert runs.shard.run("run_give_up", "ann.1", "r", one.attempt + 1, "no", "failed", 3) == "fenced"
    assert runs.state() == "running"


# -- signals with a start, and the bound of a journal


def test_repeated_signal_with_start_delivers_each_signal_once(runs: Runs) -> None:
    assert runs.start(signals=["a"], mark="one") == "ok"
    # Its reply was lost.
    assert runs.start(signals=["a"], mark="one") == "attached queued"
    assert runs.start(signals=["b", "c"], mark="two") == "attached queued"
    assert runs.start(signals=["b", "c"], mark="two") == "attached queued"
    names = [json.loads(text).get("name") for text in runs.journal_texts("r")]
    assert names == [None, "a", "b", "c"]
    runs.act("terminate")
    assert runs.start(signals=["b", "c"], mark="two") == "attached cancelled"
    assert runs.start(signals=["d"], mark="three") == "late cancelled"


def test_full_journal_rejects_signals_but_accepts_cancellation(runs: Runs) -> None:
    runs.start(signals=["a", "b"])
    before = runs.journal()
    assert runs.shard.run("run_deliver", "r", "signal", "c", "1", "", 3) == "full 3 records"
    assert runs.journal() == before
    assert runs.cancel() == "ok"


# -- a run that wedges its agent


def test_run_that_blocked_the_event_loop_of_its_agent_becomes_stuck_instead_of_being_taken_over(runs: Runs) -> None:
    runs.running()
    assert runs.shard.run("run_note_blocking", "bob.2", "r", "w.py:3") == "fenced"
    assert runs.shard.run("run_note_blocking", "ann.1", "r", "w.py:3") == "ok"
    runs.shard.crash("ann.1", "runs:w")
    assert runs.claim("bob.2", dead="ann.1") == []
    assert runs.state() == "stuck"
    assert runs.head()["error"] == "the workflow blocked agent ann.1 until it was declared dead [w.py:3]"
    assert runs.act("resume") == "ok"
    assert "wedged" not in runs.head()


def test_run_that_committed_after_blocking_the_event_loop_is_taken_over_instead_of_becoming_stuck(runs: Runs) -> None:
    one = runs.running()
    runs.shard.run("run_note_blocking", "ann.1", "r", "w.py:3")
    assert runs.do(one, records=[{"what": "patched", "path": "patched.0", "name": "p", "after": 0}]) == "ok"
    runs.shard.crash("ann.1", "runs:w")
    assert [taken.id for taken in runs.claim("bob.2", dead="ann.1")] == ["r"]
