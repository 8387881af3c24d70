"""task_retry: reruns finished tasks under the same ID with a fresh retry budget, and replays dead letters."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.lua.shard import Outcome, Shard, ack, cancelled, complete, dead, expire, fail, reject

FINAL = [complete, reject, cancelled, expire, dead]


@pytest.mark.parametrize("verb", FINAL, ids=lambda verb: verb.__name__)
def test_retry_requeues_a_finished_task_with_reset_counters(shard: Shard, verb: Callable[..., Outcome]) -> None:
    shard.new("a", payload='{"n":1}', priority="high", extra={"header.tenant": "acme", "deadline": "+60000"})
    streams = ["inbox:ann.1", "tasks:x:high"]
    shard.settle("ann.1", verb(shard.take(streams=streams)))
    assert shard.retry("a") == "ok a"
    record = shard.record("a")
    assert record["state"] == "queued"
    old = {
        "result",
        "error",
        "error_detail",
        "reason",
        "letter",
        "finished_at",
        "failures",
        "deaths",
        "cancel",
        "deadline",
        "to",
        "progress",
    }
    assert not old & set(record)
    assert shard.ttl("task:a") == -1, "an unfinished task does not end"
    assert shard.letters() == []
    two = shard.take("bob.2", streams=["inbox:bob.2", "tasks:x:high"])
    assert (two.attempt, two.failures, two.deaths) == (2, 0, 0), "attempts only rise, or the fence would be blind"
    assert (two.fields["payload"], two.fields["tenant"]) == ('{"n":1}', "acme")


def test_retry_does_not_change_an_unfinished_task(shard: Shard) -> None:
    shard.new("queued")
    shard.new("delayed", when="+5000")
    before = shard.dump()
    assert shard.retry("queued") == "open queued"
    assert shard.retry("delayed") == "open delayed"
    assert shard.retry("nobody") == "missing"
    assert shard.dump() == before
    shard.take()
    assert shard.retry("queued") == "open running"


def test_second_retry_changes_nothing(shard: Shard) -> None:
    shard.settle("ann.1", complete(shard.running("a")))
    shard.retry("a")
    before = shard.dump()
    assert shard.retry("a") == "open queued"
    assert shard.dump() == before


def test_settling_an_attempt_from_before_the_retry_is_rejected_as_stale(shard: Shard) -> None:
    one = shard.running("a")
    shard.settle("ann.1", dead(one))
    shard.retry("a")
    two = shard.take("ann.1")
    assert shard.settle("ann.1", complete(one)) == ["stale"]
    assert shard.settle("ann.1", complete(two)) == ["ok"]


def test_replay_requeues_the_task_and_removes_the_dead_letter(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a")))
    (place,) = shard.entries("dead:x")
    assert shard.replay(place) == "ok a"
    assert (shard.state("a"), shard.letters()) == ("queued", [])
    before = shard.dump()
    assert shard.replay(place) == "missing"
    assert shard.dump() == before


def test_replay_repeated_after_a_lost_reply_changes_nothing(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a")))
    (place,) = shard.entries("dead:x")
    shard.replay(place, word="w")
    before = shard.dump()
    assert shard.replay(place, word="w") == "ok a"
    assert shard.dump() == before


def test_dead_letter_can_be_replayed_after_its_task_record_has_expired(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a", payload='{"n":1}')))
    shard.redis.delete(shard.key("task:a"))
    (place,) = shard.entries("dead:x")
    assert shard.replay(place) == "ok a"
    one = shard.take()
    assert (one.id, one.fields["payload"], shard.letters()) == ("a", '{"n":1}', [])
    assert shard.record("a")["enqueued_at"]


def test_replay_keeps_the_dead_letter_if_a_task_with_the_same_id_is_already_queued(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a")))
    (place,) = shard.entries("dead:x")
    shard.redis.delete(shard.key("task:a"))
    shard.new("a")
    assert shard.replay(place) == "reused"
    assert len(shard.letters()) == 1


def test_retried_task_can_run_on_any_agent_even_if_it_was_addressed_to_one_agent(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    shard.settle("ann.1", fail(shard.take("ann.1")))
    shard.cancel("a")
    assert shard.retry("a") == "ok a"
    assert shard.take("bob.2").id == "a"


def test_dead_letter_of_a_message_cannot_be_replayed(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m", type="tell", payload="1")
    shard.settle(ann, ack(shard.take(ann), "dead boom"))
    shard.send(ann, id="n", type="tell", payload="1")
    shard.crash(ann)
    shard.drain(ann)
    before = shard.dump()
    assert [shard.replay(place, "inbox") for place in shard.entries("dead:inbox")] == ["message", "message"]
    assert shard.dump() == before


def test_step_task_cannot_be_retried_if_its_run_no_longer_waits_for_it(shard: Shard) -> None:
    """An agent would cancel it at once: the letter, or the result, would be gone for nothing."""
    shard.settle("ann.1", dead(shard.running("a")))
    shard.redis.hset(shard.key("task:a"), mapping={"run": "r", "step": "charge.0"})
    (place,) = shard.entries("dead:x")
    before = shard.dump()
    assert shard.replay(place) == shard.retry("a") == "unwanted r charge.0"
    assert shard.dump() == before
    shard.redis.hset(shard.key("run:r"), "open charge.0", "task a")
    assert shard.replay(place) == "ok a"
    shard.redis.delete(shard.key("run:r"))


def test_retry_reports_the_task_as_missing_if_its_key_has_the_wrong_redis_type(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a")))
    (place,) = shard.entries("dead:x")
    shard.redis.delete(shard.key("task:a"))
    shard.redis.set(shard.key("task:a"), "mine")
    before = shard.dump()
    assert shard.retry("a") == "missing"
    assert shard.replay(place) == "missing"
    assert shard.dump() == before
    shard.redis.delete(shard.key("task:a"))


def test_retry_leaves_the_task_dead_if_its_queue_key_has_the_wrong_redis_type(shard: Shard) -> None:
    shard.settle("ann.1", dead(shard.running("a")))
    shard.redis.delete(shard.key("tasks:x"))
    shard.redis.set(shard.key("tasks:x"), "mine")
    shard.retry("a")
    assert (shard.state("a"), shard.record("a")["reason"]) == ("dead", "stream_unusable")
    assert len(shard.letters()) == 1
    assert shard.ttl("task:a") > 0
    shard.redis.delete(shard.key("tasks:x"))


def test_duplicate_retry_request_after_a_lost_reply_changes_nothing(shard: Shard) -> None:
    """Even when the first run has ended by then: the repeat must not wipe its result."""
    shard.settle("ann.1", dead(shard.running("a")))
    assert shard.retry("a", "call-1") == "ok a"
    shard.settle("ann.1", complete(shard.take()))
    before = shard.dump()
    assert shard.retry("a", "call-1") == "ok a"
    assert shard.dump() == before
    assert shard.retry("a", "call-2") == "ok a"
    assert shard.record("a")["state"] == "queued"


def test_dead_task_can_be_retried_if_its_dead_letter_was_not_stored(shard: Shard) -> None:
    shard.redis.set(shard.key("dead:x"), "mine")
    one = shard.running("a")
    assert shard.settle("ann.1", dead(one)) == ["ok"]
    assert shard.retry("a") == "ok a"
    assert shard.state("a") == "queued"
    shard.redis.delete(shard.key("dead:x"))


@pytest.mark.parametrize("verb", FINAL, ids=lambda verb: verb.__name__)
def test_retry_of_unhandled_tasks_takes_only_dead_and_expired_ones(shard: Shard, verb: Callable[..., Outcome]) -> None:
    shard.settle("ann.1", verb(shard.running("a")))
    status = "ok a" if verb in (dead, expire) else "unchanged"
    replies = [shard.run("task_retry", token, "a", "", "", "unhandled") for token in ("lost", "lost", "other")]
    assert replies == [[status], [status], ["unchanged"]]
    assert (shard.record("a")["state"] == "queued") is (status == "ok a")
