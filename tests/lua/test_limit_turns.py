"""Queues that share a limit take turns, pauses and rate changes apply, and older tasks are not overtaken."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import pytest

from streammesh.limits.limit import Limit
from tests.lua.limit_helpers import declare, flaws, members, move_clock
from tests.lua.shard import New, Outcome, Shard, complete

LANES = ["tasks:x:high", "tasks:x", "tasks:x:low"]
BOTH = ["tasks:cheap", "tasks:costly"]
EACH = pytest.mark.parametrize("each", [None, "key"])


@pytest.fixture(autouse=True)
def movable_clock(shard: Shard) -> Iterator[None]:
    shard.movable = True
    yield
    shard.redis.delete(shard.key("clock"))


def run(shard: Shard, streams: Sequence[str] = ("tasks:x",)) -> list[str]:
    """Claim once, complete the tasks, and return their IDs."""
    claimed = shard.claim(streams=streams)
    if claimed:
        shard.settle("ann.1", *map(complete, claimed))
    return [one.id for one in claimed]


def share_tokens(shard: Shard, each: str | None = None, costly: str = "tokens") -> None:
    """An empty bucket that gains a token a minute, one task that needs all ten, and many that need one."""
    limits = Limit.make("tokens", rate=(1, 60), burst=10, each=each), Limit.make("gpu", concurrency=1)
    declare(shard, *limits, cheap="tokens", costly=costly, render="gpu")
    shard.new("first", capability="cheap", extra={"cost": "10"})
    assert run(shard, BOTH) == ["first"]
    shard.new("big", capability="costly", extra={"cost": "10"})
    shard.enqueue(*(New(f"c{n}", capability="cheap") for n in range(40)))


def run_minutes(shard: Shard, minutes: int, streams: Sequence[str] = BOTH) -> list[str]:
    started = []
    for _ in range(minutes):
        started += run(shard, streams)
        move_clock(shard, 60_000)
    return started


@EACH
def test_high_normal_and_low_priority_tasks_share_a_concurrency_limit_in_a_6_3_1_ratio(
    shard: Shard, each: str | None
) -> None:
    declare(shard, Limit.make("smtp", concurrency=1, each=each))
    for lane in ("high", "", "low"):
        shard.enqueue(*(New(f"{lane or 'normal'}-{n}", priority=lane) for n in range(30)))
    started = [id.partition("-")[0] for _ in range(31) for id in run(shard, LANES)]
    assert Counter(started[1:]) == {"high": 18, "normal": 9, "low": 3}


@EACH
def test_task_that_needs_many_rate_tokens_is_not_starved_by_tasks_that_need_few(shard: Shard, each: str | None) -> None:
    share_tokens(shard, each)
    assert run_minutes(shard, 14)[:3] == ["c0", "big", "c1"]


@pytest.mark.parametrize("reason", ["cancelled", "paused", "no agent"])
def test_task_that_cannot_run_does_not_block_other_tasks_under_a_shared_rate_limit(shard: Shard, reason: str) -> None:
    share_tokens(shard)
    assert run_minutes(shard, 3) == ["c0"]
    if reason == "cancelled":
        shard.cancel("big")
    elif reason == "paused":
        shard.run("capability_pause", "costly", "pause", "ada")
    else:
        run_minutes(shard, 9, ["tasks:cheap"])
    assert run(shard, ["tasks:cheap"])[0] == "c1"


def test_task_blocked_by_a_concurrency_limit_does_not_reserve_rate_limit_tokens(shard: Shard) -> None:
    share_tokens(shard, costly="tokens gpu")
    shard.claim(streams=BOTH)
    shard.new("render", capability="render")
    shard.take(streams=["tasks:render"])
    assert len(run_minutes(shard, 6)) == 5


def test_task_under_two_concurrency_limits_is_not_starved_by_tasks_under_only_one(shard: Shard) -> None:
    declare(shard, Limit.make("a", concurrency=1), Limit.make("b", concurrency=1), x="a b", a="a", b="b")
    shard.enqueue(*(New(f"{name}{n}", capability=name) for name in "ab" for n in range(30)))
    streams = ["tasks:a", "tasks:b", "tasks:x"]
    running = shard.claim(streams=streams)
    shard.new("both")
    for _ in range(25):
        # The two limits are never free at the same time unless one is held.
        if running:
            shard.settle("ann.1", complete(running.pop(0)))
        running += shard.claim(streams=streams)
        move_clock(shard, 1000)
        running += shard.claim(streams=streams)
    assert shard.state("both") != "queued"


@EACH
def test_token_refund_or_rate_change_does_not_end_the_pause_of_a_rate_limit(shard: Shard, each: str | None) -> None:
    declare(shard, Limit.make("tokens", rate=(1000, 60), burst=1000, each=each))
    first = shard.running("first", extra={"cost": "1000"})
    shard.run("limit_act", "close", "tokens", "", 30_000)
    shard.run("limit_act", "spend", "tokens", first.id, first.attempt, 0)
    shard.run("limit_act", "set", "tokens", "ada", "rate", 100_000, "per", 1)
    shard.new("next", extra={"cost": "0"})
    move_clock(shard, 20_000)
    assert run(shard) == []
    move_clock(shard, 10_000)
    assert run(shard) == ["next"]


@EACH
@pytest.mark.parametrize("how", ["set", "reset", "release", "no rate"])
def test_a_raised_rate_applies_immediately(shard: Shard, each: str | None, how: str) -> None:
    slow, fast = (Limit.make("sms", rate=(1, seconds), each=each) for seconds in (3600, 60))
    declare(shard, fast if how == "reset" else slow)
    if how == "reset":
        shard.run("limit_act", "set", "sms", "ada", "per", 3600)
    shard.enqueue(*(New(f"t{n}", extra={"key": "a"}) for n in range(3)))
    assert run(shard) == ["t0"]
    if how == "no rate":
        declare(shard, Limit.make("sms", concurrency=1, each=each))
    else:
        if how == "release":
            declare(shard, fast)
        else:
            shard.run("limit_act", how, "sms", "ada", *(("per", 60) if how == "set" else ()))
        assert run(shard) == [], "the new rate is not exceeded"
        move_clock(shard, 60_000)
    assert run(shard) == ["t1"]


def test_raising_a_per_key_limit_from_zero_unblocks_the_waiting_keys_in_batches(shard: Shard) -> None:
    limit = Limit.make("tenant", concurrency=1, each="key")
    declare(shard, limit)
    shard.run("limit_act", "set", "tenant", "ada", "concurrency", 0)
    shard.enqueue(*(New(f"t{n}", extra={"key": f"k{n}"}) for n in range(700)))
    assert run(shard) == []

    def blocked() -> int:
        return int(shard.redis.zcount(shard.key("turns:x"), "inf", "inf"))

    declare(shard, limit)
    assert blocked() == 700
    assert shard.run("limit_act", "reset", "tenant", "ada") == "more"
    assert blocked() == 200
    declare(shard, limit)  # the client of the reset was killed, and an agent starts
    assert blocked() == 0
    assert run(shard) == [f"t{n}" for n in range(10)]


STRICT = Limit.make("account", each="key", strict=True)


def test_strict_order_includes_tasks_enqueued_before_the_limit_existed(shard: Shard) -> None:
    shard.enqueue(*(New(f"t{n}", extra={"key": "a"}) for n in range(1100)))
    declare(shard, STRICT)
    started = run(shard)
    shard.new("late", extra={"key": "a"})
    started += run(shard)
    assert started + members(shard, "wait:x") == [*(f"t{n}" for n in range(1100)), "late"]


def test_strict_order_holds_for_a_mix_of_enqueued_tasks_and_tasks_added_with_xadd(shard: Shard) -> None:
    declare(shard, STRICT)
    shard.open()
    for n in range(0, 6, 2):
        shard.new(f"t{n}", extra={"key": "a"})
        shard.raw(id=f"t{n + 1}", payload="{}", key="a")
    assert [id for _ in range(6) for id in run(shard)] == [f"t{n}" for n in range(6)]


@pytest.mark.parametrize("second", ["xadd", "xadd and read", "enqueue", "enqueue after a start"])
def test_strict_order_holds_while_another_agent_has_prefetched_an_earlier_task(shard: Shard, second: str) -> None:
    declare(shard, STRICT)
    shard.open()
    if second == "enqueue after a start":
        shard.new("other", extra={"key": "b"})
    first = shard.raw(id="t0", payload="{}", key="a")
    shard.read("slow.2", count=2)
    if second == "enqueue after a start":
        shard.claim(count=1)
    if second.startswith("xadd"):
        shard.raw(id="t1", payload="{}", key="a")
    else:
        shard.new("t1", extra={"key": "a"})
    given = [("tasks:x", entry) for entry in shard.read()] if second == "xadd and read" else []
    assert [one.id for one in shard.claim(given=given)] == ["t0"]
    assert shard.claim("slow.2", given=[("tasks:x", first)]) == []
    assert flaws(shard) == []


@EACH
@pytest.mark.parametrize(("detail", "starts"), [("unstarted", 3), ("", 0)])
def test_only_a_task_that_never_started_gets_its_tokens_back(shard, each, detail, starts):
    declare(shard, Limit.make("quota", rate=(3, 3600), burst=3, each=each))
    shard.enqueue(*(New(id) for id in "abcd"))
    claimed = shard.claim()
    move_clock(shard, 700)
    shard.settle("ann.1", *(Outcome(one, "release", c=detail) for one in claimed))
    move_clock(shard, 60_000)
    assert (len(claimed), len(shard.claim()), flaws(shard)) == (3, starts, [])


def test_a_token_that_has_been_refilled_is_not_refunded(shard):
    declare(shard, Limit.make("quota", rate=(1, 3600), burst=1))
    shard.enqueue(New("a"), New("b"))
    [late] = shard.claim()
    move_clock(shard, 3_700_000)
    assert run(shard) == ["b"]
    shard.settle("ann.1", Outcome(late, "release", c="unstarted"))
    assert run(shard) == []
