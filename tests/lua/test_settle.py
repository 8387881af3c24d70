"""task_settle: records an attempt's outcome once. Only the owner of the attempt can settle it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import pytest

from tests.lua.shard import (
    KEEP,
    New,
    Outcome,
    Shard,
    ack,
    again,
    cancelled,
    complete,
    dead,
    delegate,
    expire,
    fail,
    reject,
    release,
)

#: Every way out of `running`, and the state that it leads to.
ARROWS: list[tuple[Callable[..., Outcome], str]] = [
    (complete, "succeeded"),
    (reject, "failed"),
    (cancelled, "cancelled"),
    (expire, "expired"),
    (dead, "dead"),
    (fail, "delayed"),
    (again, "delayed"),
    (release, "queued"),
    (delegate, "queued"),
]
arrows = pytest.mark.parametrize(("verb", "state"), ARROWS, ids=[verb.__name__ for verb, _ in ARROWS])


@arrows
def test_settle_ends_the_attempt_and_sets_the_final_state(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    one = shard.running("a", extra={"waiters": "cli"})
    assert shard.settle("ann.1", verb(one)) == ["ok"]
    assert shard.state("a") == state
    assert one.entry not in shard.entries()
    assert one.entry not in shard.pending()
    final = state not in ("delayed", "queued")
    assert (shard.ttl("task:a") > 0) == final
    assert [reply["state"] for reply in shard.replies("cli")] == ([state] if final else [])
    assert bool(shard.record("a").get("finished_at")) == final


@arrows
def test_settlement_repeated_after_a_lost_reply_changes_nothing(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    """The reply was lost, so the agent asks again."""
    one = shard.running("a", extra={"waiters": "cli"})
    shard.settle("ann.1", verb(one))
    before = shard.dump()
    assert shard.settle("ann.1", verb(one)) == ["ok"]
    assert shard.dump() == before


@arrows
def test_duplicate_outcome_in_a_batch_is_applied_once(shard: Shard, verb: Callable[..., Outcome], state: str) -> None:
    one = shard.running("a", extra={"waiters": "cli"})
    assert shard.settle("ann.1", verb(one), verb(one)) == ["ok", "ok"]
    assert shard.state("a") == state
    assert len(shard.replies("cli")) <= 1
    assert len(shard.letters()) <= 1
    assert len(shard.entries()) == (1 if state == "queued" else 0)


@arrows
def test_settle_from_another_agent_is_rejected_as_stale(shard: Shard, verb: Callable[..., Outcome], state: str) -> None:
    one = shard.running("a", "ann.1")
    before = shard.dump()
    assert shard.settle("bob.2", verb(one)) == ["stale"]
    assert shard.dump() == before


@arrows
def test_settle_with_the_wrong_attempt_number_is_rejected_as_stale(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    one = shard.running("a")
    before = shard.dump()
    assert shard.settle("ann.1", verb(dataclasses.replace(one, attempt=2))) == ["stale"]
    assert shard.settle("ann.1", verb(dataclasses.replace(one, attempt=0))) == ["stale"]
    assert shard.dump() == before


@arrows
def test_settle_with_the_wrong_stream_entry_id_is_rejected_as_stale(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    one = shard.running("a")
    before = shard.dump()
    assert shard.settle("ann.1", verb(dataclasses.replace(one, entry="1-1"))) == ["stale"]
    assert shard.dump() == before


@arrows
def test_settle_is_rejected_as_stale_if_the_task_record_was_deleted(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    one = shard.running("a")
    shard.redis.delete(shard.key("task:a"))
    before = shard.dump()
    assert shard.settle("ann.1", verb(one)) == ["stale"]
    assert shard.dump() == before


@arrows
def test_settle_returns_broken_and_changes_nothing_if_the_task_key_has_the_wrong_redis_type(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    one = shard.running("a")
    shard.redis.delete(shard.key("task:a"))
    shard.redis.set(shard.key("task:a"), "mine")
    before = shard.dump()
    assert shard.settle("ann.1", verb(one)) == ["broken"]
    assert shard.dump() == before
    shard.redis.delete(shard.key("task:a"))


@arrows
def test_settle_from_the_previous_agent_is_rejected_as_stale_after_a_takeover(
    shard: Shard, verb: Callable[..., Outcome], state: str
) -> None:
    """Its lease ran out, and the task was taken over."""
    one = shard.running("a", "ann.1")
    shard.crash("ann.1")
    two = shard.take("bob.2", orphans=[("tasks:x", "ann.1")])
    before = shard.dump()
    assert shard.settle("ann.1", verb(one)) == ["stale"]
    assert shard.dump() == before
    assert shard.settle("bob.2", complete(two)) == ["ok"]


@arrows
@pytest.mark.parametrize("first", [complete, dead, cancelled, fail], ids=lambda first: first.__name__)
def test_stale_outcome_does_not_affect_the_rest_of_the_batch(
    shard: Shard, verb: Callable[..., Outcome], state: str, first: Callable[..., Outcome]
) -> None:
    shard.enqueue(New("a"), New("b"), New("c"))
    a, b, c = shard.claim()
    stale = dataclasses.replace(b, attempt=7)
    assert shard.settle("ann.1", first(a), verb(stale), verb(c)) == ["ok", "stale", "ok"]
    assert (shard.state("b"), shard.state("c")) == ("running", state)
    assert list(shard.pending()) == [b.entry]


@pytest.mark.parametrize("other", [verb for verb, _ in ARROWS if verb is not complete], ids=lambda verb: verb.__name__)
def test_second_settle_with_a_different_outcome_is_rejected_as_stale(
    shard: Shard, other: Callable[..., Outcome]
) -> None:
    one = shard.running("a")
    shard.settle("ann.1", complete(one))
    before = shard.dump()
    assert shard.settle("ann.1", other(one)) == ["stale"]
    assert shard.dump() == before


# -- what each one writes


def test_complete_stores_the_result_and_notifies_waiters(shard: Shard) -> None:
    one = shard.running("a", extra={"waiters": "cli other"})
    before = shard.record("a")
    shard.settle("ann.1", complete(one, '{"n":4}', keep=5000))
    record = shard.record("a")
    assert record.pop("finished_at") >= before["started_at"]
    assert record == before | {"state": "succeeded", "result": '{"n":4}'}
    assert 0 < shard.ttl("task:a") <= 5000
    for client in ("cli", "other"):
        assert shard.replies(client) == [{"id": "a", "state": "succeeded", "value": '{"n":4}'}]
        assert shard.ttl(f"replies:{client}") > 0


def test_long_result_is_omitted_from_the_notification(shard: Shard) -> None:
    one = shard.running("a", extra={"waiters": "cli"})
    shard.settle("ann.1", complete(one, '"' + "x" * 4096 + '"'))
    assert shard.replies("cli") == [{"id": "a", "state": "succeeded"}]
    assert len(shard.record("a")["result"]) == 4098


def test_reject_fails_the_task_and_notifies_waiters(shard: Shard) -> None:
    one = shard.running("a", extra={"waiters": "cli"})
    shard.settle("ann.1", reject(one, "not mine", keep=5000))
    assert shard.record("a")["error"] == "not mine"
    assert "result" not in shard.record("a")
    assert shard.replies("cli") == [{"id": "a", "state": "failed", "value": "not mine"}]


def test_failed_attempt_delays_the_task_and_counts_a_failure(shard: Shard) -> None:
    one = shard.running("a")
    shard.settle("ann.1", fail(one, "boom", wait=5000, detail="Traceback"))
    record = shard.record("a")
    assert (record["error"], record["error_detail"], record["failures"]) == ("boom", "Traceback", "1")
    assert shard.due() == {"a": int(record["due"])}
    assert 4000 < int(record["due"]) - shard.now() <= 5000
    assert shard.fire(ahead=6000) == (1, "")
    two = shard.take("bob.2")
    assert (two.attempt, two.failures) == (2, 1)
    assert two.fields["attempt"] == "2"
    shard.settle("bob.2", complete(two))
    assert shard.state("a") == "succeeded"


def test_requested_retry_delays_the_task_without_counting_a_failure(shard: Shard) -> None:
    one = shard.running("a")
    shard.settle("ann.1", again(one, wait=0))
    assert "failures" not in shard.record("a")
    assert shard.fire() == (1, "")
    assert shard.take().failures == 0


def test_dead_outcome_writes_a_dead_letter(shard: Shard) -> None:
    one = shard.running("a", payload='{"n":1}', extra={"waiters": "cli"})
    shard.settle("ann.1", dead(one, "boom", "attempts", "Traceback"))
    record = shard.record("a")
    assert (record["error"], record["reason"], record["error_detail"]) == ("boom", "attempts", "Traceback")
    ((place, letter),) = shard.entries("dead:x").items()
    assert record["letter"] == place
    assert letter.pop("at") == record["finished_at"]
    assert letter == {
        "identity": f"a {record['enqueued_at']}",
        "id": "a",
        "payload": '{"n":1}',
        "reason": "attempts",
        "error": "boom",
        "attempts": "1",
        "agent": "ann.1",
        "headers": "{}",
    }
    assert shard.ttl("task:a") > KEEP, "a dead task is kept for a week"
    assert shard.replies("cli") == [{"id": "a", "state": "dead", "value": "boom"}]


def test_task_released_by_its_agent_is_requeued_immediately(shard: Shard) -> None:
    shard.new("a", priority="high", extra={"header.tenant": "acme", "correlation": "c"})
    streams = ["inbox:ann.1", "tasks:x:high", "tasks:x"]
    one = shard.take(streams=streams)
    assert shard.settle("ann.1", release(one)) == ["ok"]
    ((entry, fields),) = shard.entries("tasks:x:high").items()
    assert (fields["tenant"], fields["correlation"]) == ("acme", "c")
    record = shard.record("a")
    assert (record["state"], record["entry"]) == ("queued", entry)
    two = shard.take("bob.2", streams=["inbox:bob.2", "tasks:x:high", "tasks:x"])
    assert (two.failures, two.deaths) == (0, 0)
    assert two.fields["attempt"] == str(two.attempt), "the entry says what the record says"


def test_released_task_that_was_addressed_to_one_agent_returns_to_the_inbox_of_that_agent(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    one = shard.take("ann.1")
    shard.settle("ann.1", release(one))
    assert len(shard.entries("inbox:ann.1")) == 1
    assert shard.take("ann.1").fields["capability"] == "x"


@pytest.mark.parametrize("verb", [fail, again, release, delegate], ids=lambda verb: verb.__name__)
def test_cancelled_task_is_not_retried_or_requeued(shard: Shard, verb: Callable[..., Outcome]) -> None:
    one = shard.running("a", extra={"waiters": "cli"})
    shard.cancel("a", by="joe")
    assert shard.settle("ann.1", verb(one)) == ["ok"]
    assert (shard.state("a"), shard.record("a")["error"]) == ("cancelled", "cancelled by joe")
    assert shard.due() == {}
    assert shard.entries() == {}
    assert shard.ttl("task:a") > 0
    assert [reply["state"] for reply in shard.replies("cli")] == ["cancelled"]


def test_task_that_completes_despite_a_cancel_request_succeeds(shard: Shard) -> None:
    one = shard.running("a")
    shard.cancel("a")
    shard.settle("ann.1", complete(one))
    assert shard.state("a") == "succeeded"


def test_released_task_is_dead_lettered_if_its_queue_key_has_the_wrong_redis_type(shard: Shard) -> None:
    one = shard.running("a")
    shard.redis.delete(shard.key("tasks:x"))
    shard.redis.set(shard.key("tasks:x"), "mine")
    assert shard.settle("ann.1", release(one)) == ["ok"]
    assert (shard.state("a"), shard.record("a")["reason"]) == ("dead", "stream_unusable")
    shard.redis.delete(shard.key("tasks:x"))


def test_outcome_is_recorded_even_if_the_stream_was_deleted(shard: Shard) -> None:
    one = shard.running("a")
    shard.redis.delete(shard.key("tasks:x"))
    assert shard.settle("ann.1", complete(one)) == ["ok"]
    assert shard.state("a") == "succeeded"


# -- messages


def test_acknowledging_a_request_sends_the_reply_once(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m", type="ask", payload="1", reply_to="cli")
    one = shard.take(ann)
    assert shard.settle(ann, ack(one, 'replied {"a": 1}', "cli")) == ["ok"]
    assert shard.replies("cli") == [{"id": "m", "state": "replied", "value": '{"a": 1}'}]
    assert shard.entries(f"mail:{ann}") == {}
    assert shard.settle(ann, ack(one, 'replied {"a": 1}', "cli")) == ["stale"]
    assert len(shard.replies("cli")) == 1


def test_failed_message_becomes_a_dead_letter(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m", type="tell", payload="[1]")
    one = shard.take(ann)
    assert shard.settle(ann, Outcome(one, "ack", "m", "[1]", "dead ValueError: boom")) == ["ok"]
    (letter,) = shard.letters("inbox")
    assert (letter["id"], letter["payload"], letter["reason"], letter["error"]) == (
        "m",
        "[1]",
        "message_failed",
        "ValueError: boom",
    )
    assert "inbox" in shard.redis.smembers(shard.key("caps"))


def test_task_is_settled_even_if_the_same_batch_acknowledges_a_message_that_no_longer_exists(shard: Shard) -> None:
    """The agent was frozen, its inbox was drained; it comes back with one message and one task in its hands."""
    ann = shard.join("ann")
    shard.send(ann, id="m", type="tell", payload="1")
    message = shard.take(ann)
    task = shard.running("a", ann)
    shard.crash(ann)
    assert shard.drain(ann) == ("ok", 0, 1)
    assert shard.settle(ann, complete(task), ack(message)) == ["ok", "stale"]
    assert shard.state("a") == "succeeded"


@pytest.mark.parametrize("verb", [fail, again, release, delegate], ids=lambda verb: verb.__name__)
def test_settling_a_cancelled_task_twice_changes_nothing(shard: Shard, verb: Callable[..., Outcome]) -> None:
    one = shard.running("a")
    shard.cancel("a")
    shard.settle("ann.1", verb(one))
    before = shard.dump()
    assert shard.settle("ann.1", verb(one)) == ["ok"]
    assert shard.dump() == before


def test_retried_task_carries_the_time_of_its_first_attempt(shard: Shard) -> None:
    one = shard.running("a")
    began = shard.record("a")["started_at"]
    for _ in range(2):
        shard.settle("ann.1", fail(one))
        shard.fire(ahead=60_000)
        one = shard.take("ann.1")
        assert one.fields["first_attempt_at"] == began
    shard.settle("ann.1", dead(one))
    shard.retry("a")
    assert "first_attempt_at" not in shard.take("ann.1").fields


def test_delegated_task_moves_to_the_other_agent_with_all_its_fields(shard: Shard) -> None:
    one = shard.running("a", extra={"deadline": str(shard.now() + 60000), "header.k": "v"})
    assert shard.settle("ann.1", delegate(one, "bob.2")) == ["ok"]
    (entry,) = shard.entries("inbox:bob.2").values()
    assert (entry["id"], entry["capability"], entry["refused"], entry["k"]) == ("a", "x", "ann.1", "v")
    assert entry["deadline"] == one.fields["deadline"]
    assert shard.entries("tasks:x") == {}
    assert (shard.state("a"), shard.record("a")["to"]) == ("queued", "bob.2")
    two = shard.take("bob.2")
    assert shard.settle("ann.1", delegate(one, "cid.3")) == ["stale"], "it is another one's by now"
    assert shard.settle("bob.2", delegate(two)) == ["ok"]
    (entry,) = shard.entries("tasks:x").values()
    assert entry["refused"] == "ann.1 bob.2"
    assert "capability" not in entry
    assert shard.entries("inbox:bob.2") == {}
    assert "to" not in shard.record("a")
    assert "failures" not in shard.record("a")


def test_forwarding_a_task_again_after_a_lost_reply_changes_nothing(shard: Shard) -> None:
    one = shard.running("a")
    shard.settle("ann.1", delegate(one, "bob.2"))
    before = shard.dump()
    assert shard.settle("ann.1", delegate(one, "bob.2")) == ["ok"]
    assert shard.dump() == before
