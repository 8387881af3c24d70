"""due_fire: a delayed task is appended to its stream exactly once, when it is due."""

from __future__ import annotations

import pytest

from tests.lua.shard import FAR, LEASE, Claimed, New, Shard, cancelled, complete, dead, fail


def test_due_task_is_queued(shard: Shard) -> None:
    shard.new("a", when="1", priority="high", extra={"header.tenant": "acme", "deadline": "+60000"})
    assert shard.fire()[0] == 1
    ((entry, fields),) = shard.entries("tasks:x:high").items()
    record = shard.record("a")
    assert (record["state"], record["entry"], fields["tenant"]) == ("queued", entry, "acme")
    assert fields["deadline"] == record["deadline"]
    assert "due" not in record
    assert shard.due() == {"deadline a": int(record["deadline"])}


# -- deadlines


def test_unclaimed_task_expires_at_its_deadline(shard: Shard) -> None:
    late = {"deadline": "+2000", "waiters": "client"}
    shard.enqueue(New("a", capability="nobody", extra=late), New("b", to="ann.1", extra=late))
    shard.enqueue(New("c", when="+1000", extra=late), New("d", extra=late))
    assert shard.fire()[0] == 0
    assert shard.fire(ahead=1500)[0] == 1
    # It waits for its next attempt, and that would come too late.
    only = shard.take(streams=["tasks:x"], count=1)
    shard.settle("ann.1", fail(only, wait=10**6))
    assert shard.state(only.id) == "delayed"
    assert shard.fire(ahead=3000) == (4, "")
    for id in "abcd":
        before = "its next attempt" if id == only.id else "it could start"
        assert (shard.state(id), shard.record(id)["error"]) == ("expired", f"its deadline passed before {before}")
        assert shard.ttl(f"task:{id}") > 0
    assert [shard.entries(stream) for stream in ("tasks:nobody", "inbox:ann.1", "tasks:x")] == [{}, {}, {}]
    assert sorted(one["id"] for one in shard.replies("client") if one["state"] == "expired") == [*"abcd"]


def test_deadline_timer_expires_a_running_task_only_if_its_agent_died(shard: Shard) -> None:
    held = shard.running("a", extra={"deadline": "+2000"})
    assert shard.fire(ahead=3000)[0] == 0
    assert shard.state("a") == "running"
    shard.crash("ann.1")
    assert shard.fire(ahead=6000)[0] == 1
    assert (shard.state("a"), shard.entries(), shard.due()) == ("expired", {}, {})
    assert shard.settle("ann.1", complete(held)) == ["stale"]


def test_finished_task_leaves_no_deadline_timer(shard: Shard) -> None:
    def new(id: str) -> Claimed:
        return shard.running(id, extra={"deadline": "+60000"})

    shard.settle("ann.1", complete(new("done")), dead(new("dead")), cancelled(new("cancelled")))
    shard.new("queued", extra={"deadline": "+60000"})
    shard.cancel("queued")
    assert shard.due() == {}


# -- what is due


def test_task_that_is_not_due_stays_delayed(shard: Shard) -> None:
    shard.new("a", when="+5000")
    before = shard.dump()
    count, wait = shard.fire()
    assert count == 0
    assert 4000 < int(wait) <= 5000
    assert shard.dump() == before


def test_firing_timers_returns_a_zero_wait_time_if_overdue_timers_remain(shard: Shard) -> None:
    shard.enqueue(New("a", when="1"), New("b", when="2"))
    assert shard.fire(limit=1) == (1, "0")
    assert shard.fire(limit=1) == (1, "")


def test_timer_does_not_fire_twice(shard: Shard) -> None:
    shard.new("a", when="1")
    shard.fire()
    assert shard.fire() == (0, "")
    assert len(shard.entries()) == 1


def test_tasks_are_queued_in_due_time_order(shard: Shard) -> None:
    shard.enqueue(New("late", when="30"), New("early", when="10"), New("middle", when="20"))
    shard.fire()
    assert [fields["id"] for fields in shard.entries().values()] == ["early", "middle", "late"]


def test_1000_due_tasks_are_fired_in_batches(shard: Shard) -> None:
    shard.enqueue(*(New(f"t{n}", when="1") for n in range(1000)))
    assert [shard.fire()[0] for _ in range(3)] == [500, 500, 0]
    assert len(shard.entries()) == 1000


def test_stale_timer_is_removed_without_changing_its_task(shard: Shard) -> None:
    shard.running("running")
    shard.redis.set(shard.key("task:odd"), "mine")
    for id in ("running", "gone", "odd"):
        shard.redis.zadd(shard.key("due"), {f"task:{id}": 1})
    shard.redis.zadd(shard.key("due"), {"nonsense": 1})
    shard.new("a", when="2")
    assert shard.fire() == (1, "")
    assert shard.state("running") == "running"
    assert shard.due() == {}
    shard.redis.delete(shard.key("task:odd"))


def test_stream_of_the_wrong_type_does_not_block_other_timers(shard: Shard) -> None:
    shard.enqueue(New("a", when="1", capability="y"), New("b", when="2"))
    shard.redis.set(shard.key("tasks:y"), "mine")
    assert shard.fire() == (1, "")
    assert (shard.state("a"), shard.state("b")) == ("dead", "queued")
    assert [letter["reason"] for letter in shard.letters("y")] == ["stream_unusable"]
    shard.redis.delete(shard.key("tasks:y"))


def test_firing_a_delayed_task_creates_its_missing_stream_and_consumer_group(shard: Shard) -> None:
    shard.new("a", when="1")
    shard.redis.delete(shard.key("caps"))
    shard.fire()
    assert shard.redis.smembers(shard.key("caps")) == {"x"}
    assert len(shard.read("ann.1")) == 1


def test_a_retry_past_its_deadline_expires_when_it_is_claimed(shard: Shard) -> None:
    one = shard.running("a", extra={"deadline": "+60000"})
    shard.settle("ann.1", fail(one))
    shard.redis.hset(shard.key("task:a"), "deadline", "1")
    shard.fire(ahead=6000)
    assert shard.claim() == []
    assert shard.state("a") == "expired"


@pytest.mark.parametrize(
    ("score", "wait"), [("-inf", "0"), ("-1e300", "0"), ("-1e15", "0"), ("inf", ""), ("1e300", "")]
)
def test_timer_with_an_extreme_due_time_fires_immediately_or_never(shard: Shard, score: str, wait: str) -> None:
    """Agents that have nothing else to do look again when something is due."""
    shard.redis.zadd(shard.key("due"), {"strange": score})
    assert shard.run("task_find_orphans", LEASE, LEASE, 1, FAR, streams=["tasks:x"])[2] == wait
    assert shard.fire(ahead=LEASE)[1] == ""
    assert shard.redis.zcard(shard.key("due")) == (wait == "")
