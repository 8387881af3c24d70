"""Concurrency limits, rate limits, fairness and ordering. Slots must never leak."""

from __future__ import annotations

from typing import Literal

import pytest

from streammesh.limits.limit import Limit
from tests.lua.limit_helpers import declare, flaws, members
from tests.lua.shard import New, Shard, cancelled, complete, dead, fail, release


def ids(claims: object) -> list[str]:
    return [one.id for one in claims]  # type: ignore[attr-defined]


def test_concurrency_limit_holds_and_a_freed_slot_wakes_the_next_task(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=2))
    shard.enqueue(*(New(f"t{n}") for n in range(5)))
    assert members(shard, "wait:x") == ["t0", "t1", "t2", "t3", "t4"]
    first = shard.claim("ann.1")
    assert ids(first) == ["t0", "t1"] == members(shard, "slots:api")
    assert shard.claim("bob.2") == []
    shard.read("bob.2", count=10)
    assert shard.settle("ann.1", complete(first[0])) == ["ok"]
    bell = shard.read("bob.2")
    assert len(bell) == 1, "one idle agent is woken"
    assert ids(shard.claim("bob.2", given=[("tasks:x", bell[0])])) == ["t2"]
    assert members(shard, "slots:api") == ["t1", "t2"]
    assert flaws(shard) == []


def test_agent_without_free_slots_wakes_another_agent_for_the_remaining_tasks(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=10))
    shard.enqueue(*(New(f"t{n}") for n in range(4)))
    assert ids(shard.claim("ann.1", count=2)) == ["t0", "t1"]
    assert len(shard.read("bob.2", count=9)) == 1
    assert ids(shard.claim("bob.2")) == ["t2", "t3"]
    assert shard.read("cid.3", count=9) == []


def test_task_without_limits_is_claimed_directly_and_creates_no_limit_wait_queue(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=1), y="api")
    assert shard.new("a")
    assert shard.take().id == "a"
    assert shard.redis.exists(shard.key("wait:x")) == 0


def test_per_key_concurrency_limit_is_enforced_separately_for_each_key(shard: Shard) -> None:
    declare(shard, Limit.make("tenant", concurrency=1, each="key"))
    shard.enqueue(*(New(f"{key}{n}", extra={"key": key}) for key in "ab" for n in range(3)))
    running = shard.claim("ann.1")
    assert sorted(ids(running)) == ["a0", "b0"]
    assert members(shard, "slots:tenant:a") == ["a0"]
    shard.settle("ann.1", complete(running[ids(running).index("b0")]))
    assert ids(shard.claim("ann.1")) == ["b1"]
    assert flaws(shard) == []


def test_rate_limit_allows_a_burst_and_then_one_task_at_a_time(shard: Shard) -> None:
    declare(shard, Limit.make("api", rate=(10, 10), burst=3))
    shard.enqueue(*(New(f"t{n}") for n in range(5)))
    assert ids(shard.claim("ann.1")) == ["t0", "t1", "t2"]
    assert 0 < int(shard.opens) <= 1000
    assert list(shard.due()) == ["limit api"]
    full = shard.redis.get(shard.key("rate:api"))
    shard.redis.set(shard.key("rate:api"), float(full) - 1000, px=5000)
    shard.fire(ahead=1000)
    assert len(shard.read("bob.2")) == 1
    assert ids(shard.claim("bob.2")) == ["t3"]


def test_task_whose_cost_exceeds_the_rate_limit_burst_starts_when_the_token_bucket_is_full(shard: Shard) -> None:
    declare(shard, Limit.make("api", rate=(10, 10), burst=2))
    shard.enqueue(New("big", extra={"cost": "5"}), New("small"))
    before = shard.now()
    assert ids(shard.claim("ann.1")) == ["big"]
    assert before + 3999 - shard.now() <= int(shard.opens) <= 4000


def test_task_blocked_by_one_concurrency_limit_holds_no_slot_of_its_other_limits(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=5), Limit.make("gpu", concurrency=1), x="api gpu", y="gpu")
    shard.new("a", capability="y")
    shard.claim("ann.1", streams=["tasks:y"])
    shard.new("b")
    assert shard.claim("ann.1") == []
    assert members(shard, "slots:api") == []
    assert flaws(shard, "x", "y") == []


def test_fair_scheduling_starts_tasks_of_each_key_in_proportion_to_the_key_weight(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=1), fair=True)
    shard.enqueue(*(New(f"a{n}", extra={"key": "a"}) for n in range(20)))
    shard.enqueue(*(New(f"b{n}", extra={"key": "b"}) for n in range(20)))

    def order(count: int) -> str:
        done = ""
        for _ in range(count):
            one = shard.take()
            done += one.id[0]
            shard.settle("ann.1", complete(one))
        return done

    assert "b" in order(3), "a key that comes late waits for one round"
    assert order(6).count("b") == 3
    assert shard.run("limit_act", "weight", "x", "a", "3") == "ok"
    assert order(4).count("a") == 3
    assert shard.run("limit_act", "weight", "y", "a", "3") == "unfair"


@pytest.mark.costly
@pytest.mark.full
def test_fair_scheduling_keeps_thousands_of_tasks_of_one_key_from_starving_another_key(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=100), fair=True)
    shard.enqueue(*(New(f"a{n}", extra={"key": "a"}) for n in range(5000)))
    shard.enqueue(*(New(f"b{n}", extra={"key": "b"}) for n in range(100)))
    begun: list[str] = []
    while begun.count("b") < 100:
        some = shard.claim(count=50)
        begun += [one.id[0] for one in some]
        shard.settle("ann.1", *(complete(one) for one in some))
    assert len(begun) <= 250


def test_tasks_start_in_arrival_order_without_fairness(shard: Shard) -> None:
    declare(shard, Limit.make("tenant", concurrency=9, each="key"))
    shard.enqueue(*(New(f"t{n}", extra={"key": "ab"[n % 3 == 0]}) for n in range(9)))
    assert ids(shard.claim("ann.1")) == [f"t{n}" for n in range(9)]


def test_strict_order_holds_while_a_task_waits_for_its_retry(shard: Shard) -> None:
    declare(shard, Limit.make("order", each="key", strict=True))
    shard.enqueue(*(New(f"{key}{n}", extra={"key": key}) for key in "ab" for n in range(2)))
    one, two = shard.claim("ann.1")
    assert [one.id, two.id] == ["a0", "b0"]
    shard.settle("ann.1", fail(one, wait=1000), complete(two))
    assert members(shard, "slots:order:a") == ["a0"]
    assert ids(shard.claim("ann.1")) == ["b1"]
    shard.fire(ahead=1000)
    assert flaws(shard) == []
    again = shard.take("bob.2")
    assert (again.id, again.attempt) == ("a0", 2)
    shard.settle("bob.2", dead(again))
    assert ids(shard.claim("bob.2")) == ["a1"]


def test_requeued_task_keeps_its_queue_position(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=1))
    shard.enqueue(*(New(f"t{n}") for n in range(3)))
    shard.settle("ann.1", release(shard.take()))
    assert members(shard, "wait:x") == ["t0", "t1", "t2"]
    assert shard.take().id == "t0"


def test_raw_xadd_entries_obey_limits(shard: Shard) -> None:
    declare(shard, Limit.make("tenant", concurrency=1, each="key"))
    shard.open()
    for n in range(3):
        shard.raw(id=f"r{n}", payload="{}", key="two words" if n < 2 else "{braces}")
    assert sorted(ids(shard.claim("ann.1"))) == ["r0", "r2"]
    assert shard.state("r1") == "queued"
    assert flaws(shard) == []


def test_adding_a_limit_rejects_new_agent_addressed_tasks_and_reroutes_existing_ones(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    declare(shard, Limit.make("api", concurrency=1))
    assert shard.enqueue(New("b", to="ann.1")) == ["refused limits"]
    assert shard.take("ann.1").id == "a"
    assert "to" not in shard.record("a")
    assert flaws(shard) == []


def test_limit_changed_by_an_operator_overrides_the_declared_limit_until_it_is_reset(shard: Shard) -> None:
    limit = Limit.make("api", concurrency=1)
    declare(shard, limit)
    shard.enqueue(*(New(f"t{n}") for n in range(6)))
    assert len(shard.claim("ann.1")) == 1
    assert shard.run("limit_act", "set", "api", "ada", "concurrency", 3) == "ok"
    assert len(shard.read("bob.2", count=9)) == 1
    assert len(shard.claim("ann.1")) == 2
    declare(shard, limit)
    assert shard.redis.hget(shard.key("limit:api"), "concurrency") == "3", "the code does not undo it"
    assert shard.run("limit_act", "reset", "api", "ada") == "ok"
    assert shard.claim("ann.1") == []
    assert shard.run("limit_act", "reset", "api2", "ada") == "missing"


def test_paused_limit_reopens_automatically(shard: Shard) -> None:
    declare(shard, Limit.make("host", concurrency=5, each="key"))
    before = shard.now()
    assert shard.run("limit_act", "close", "host", "a", 60_000) == "ok"
    shard.enqueue(New("a", extra={"key": "a"}), New("b", extra={"key": "b"}))
    assert ids(shard.claim("ann.1")) == ["b"]
    assert before + 59_999 - shard.now() <= int(shard.opens) <= 60_000
    shard.redis.delete(shard.key("rate:host:a"), shard.key("rate:~state:host:a"))
    shard.fire(ahead=60_000)
    assert ids(shard.claim("ann.1")) == ["a"]


def test_removing_limits_releases_all_waiting_tasks(shard: Shard) -> None:
    declare(shard, Limit.make("tenant", concurrency=1, each="key"))
    shard.enqueue(*(New(f"t{n}", extra={"key": "a"}) for n in range(3)))
    one = shard.take()
    shard.run("limit_put", 0, "x", "")
    assert ids(shard.claim("ann.1")) == ["t1", "t2"]
    shard.settle("ann.1", cancelled(one))
    shard.claim("ann.1")
    assert shard.redis.exists(shard.key("gated")) == 0
    assert shard.new("b"), "it has an entry of its own again"


def test_cancelled_or_expired_task_leaves_the_wait_queue(shard: Shard) -> None:
    declare(shard, Limit.make("tenant", concurrency=1, each="key"))
    shard.new("a")
    shard.take()
    shard.enqueue(New("b"), New("c", extra={"deadline": str(shard.now() + 100)}))
    assert shard.cancel("b") == ["ok"]
    shard.fire(ahead=200)
    assert (shard.state("b"), shard.state("c")) == ("cancelled", "expired")
    assert shard.redis.exists(shard.key("wait:x"), shard.key("turns:x")) == 0


def test_claim_gives_the_limit_slot_of_an_expired_task_to_the_next_task_immediately(shard: Shard) -> None:
    declare(shard, Limit.make("tenant", concurrency=1, each="key"), Limit.make("api", concurrency=1))
    shard.enqueue(New("late", extra={"deadline": str(shard.now() - 1)}), New("b"), New("c"))
    assert ids(shard.claim(count=5)) == ["b"]
    assert shard.state("late") == "expired"
    assert flaws(shard) == []


def test_slot_of_a_deleted_task_record_is_reclaimed(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=1))
    shard.running("a")
    shard.new("b")
    shard.redis.delete(shard.key("task:a"))
    assert ids(shard.claim("bob.2")) == ["b"]


def test_task_keeps_its_limit_slot_when_another_agent_takes_it_over(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=1))
    shard.running("a")
    shard.new("b")
    shard.crash("ann.1")
    assert ids(shard.claim("bob.2", orphans=[("tasks:x", "ann.1")])) == ["a"]
    assert members(shard, "slots:api") == ["a"]


@pytest.mark.parametrize("size", [600_000])
def test_limited_tasks_that_do_not_fit_in_one_claim_reply_are_returned_in_order_by_later_claims(
    shard: Shard, size: int
) -> None:
    declare(shard, Limit.make("api", concurrency=50))
    shard.enqueue(*(New(f"t{n:02}", payload='"' + "x" * size + '"') for n in range(20)))
    found = shard.claim("ann.1", count=20)
    assert 0 < len(found) < 20
    while len(found) < 20:
        found += shard.claim("ann.1", count=20)
    assert ids(found) == [f"t{n:02}" for n in range(20)]
    assert flaws(shard) == []


def test_dead_task_blocks_later_tasks_with_the_same_ordering_key_until_retried_or_skipped(shard: Shard) -> None:
    declare(shard, Limit.make("chat", each="key", strict=True, on_dead="stop"))
    shard.enqueue(*(New(f"{key}{n}", extra={"key": key}) for n in range(3) for key in "ab"))
    first = {one.id: one for one in shard.claim()}
    shard.settle("ann.1", dead(first["a0"]), complete(first["b0"]))
    assert ids(shard.claim()) == ["b1"]
    assert members(shard, "slots:chat:a") == ["a0"]
    assert shard.ttl("task:a0") == -1, "it says why the others wait"
    assert shard.retry("a0") == "ok a0"
    again = shard.take()
    assert again.id == "a0", "it is still the first of its key"
    shard.settle("ann.1", dead(again))
    assert shard.claim() == []
    assert shard.run("limit_act", "skip", "chat", "a", "ada") == "ok a0"
    assert shard.ttl("task:a0") > 0
    assert ids(shard.claim()) == ["a1"]
    assert shard.run("limit_act", "skip", "chat", "a", "ada") == "ok", "one that runs is not skipped"
    assert flaws(shard) == []


def test_rate_tokens_are_adjusted_to_actual_usage(shard: Shard) -> None:
    declare(shard, Limit.make("tokens", rate=(1000, 1000), burst=100))
    shard.enqueue(*(New(f"t{n}", extra={"cost": "90"}) for n in range(3)))
    first = shard.take()
    full = float(shard.redis.get(shard.key("rate:tokens")))
    for _ in range(2):  # its reply was lost once
        assert shard.run("limit_act", "spend", "tokens", first.id, first.attempt, 290) == "ok"
    assert float(shard.redis.get(shard.key("rate:tokens"))) == pytest.approx(full + 200_000, abs=1)
    assert shard.record(first.id)["spent tokens"] == "1 290"
    shard.redis.delete(shard.key("rate:tokens"))
    second = shard.take()
    assert shard.claim() == []
    shard.run("limit_act", "spend", "tokens", second.id, second.attempt, 0)
    assert ids(shard.claim()) == ["t2"], "what it gave back lets the next one begin"
    assert shard.run("limit_act", "spend", "nothing", first.id, 1, 1) == "missing"


@pytest.mark.parametrize("calls", [[1] * 12, [12], [1000, 24, 1, 1000, 1000, 1000, 1000, 1]], ids=str)
def test_limited_tasks_with_one_due_time_are_queued_in_enqueue_order(shard: Shard, calls: list[int]) -> None:
    declare(shard, Limit.make("chat", each="key", strict=True))
    names = [f"t{n:04}" for n in reversed(range(sum(calls)))]
    due, rest = str(shard.now() - 60_000), iter(names)
    for count in calls:
        shard.enqueue(*(New(next(rest), when=due) for _ in range(count)))
    while shard.fire()[0]:
        pass
    assert members(shard, "wait:x") == names


@pytest.mark.parametrize("each", [None, "key"])
def test_opened_limit_wakes_an_agent_and_allows_no_burst(shard: Shard, each: Literal["key"] | None) -> None:
    declare(shard, Limit.make("api", rate=(1, 3600), burst=5, each=each))
    shard.run("limit_act", "close", "api", "k", 86_400_000)
    shard.enqueue(*(New(id, extra={"key": "k"}) for id in "ab"))
    assert shard.claim() == []
    words = ("open", "api", "k" if each else "", "ada")
    assert shard.run("limit_act", *words) == "ok"
    assert list(shard.entries().values()) == [{"bell": "1"}]
    assert ids(shard.claim()) == ["a"]
    assert shard.run("limit_act", *words) == "unchanged"
    assert shard.claim() == [], "only a throttle is lifted"
    assert [event["by"] for event in shard.events("limit.changed")] == ["ada"]
