"""A takeover is a start, so it obeys the task's limits."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from streammesh.limits.limit import Limit
from tests.lua.limit_helpers import declare, flaws, move_clock
from tests.lua.shard import POISON, New, Shard, complete

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def movable_clock(shard: Shard) -> Iterator[None]:
    shard.movable = True
    yield
    shard.redis.delete(shard.key("clock"))


def take_over(shard: Shard, count: int = 10, dead: str = "ann.1", agent: str = "bob.2") -> list[str]:
    shard.crash(dead)
    return [claim.id for claim in shard.claim(agent, count, orphans=[("tasks:x", dead)])]


def test_orphans_start_at_the_rate_and_ahead_of_waiting_tasks(shard: Shard) -> None:
    declare(shard, Limit.make("api", rate=(1, 3600), burst=3))
    shard.enqueue(*map(New, "abcd"))
    first = shard.claim()
    assert take_over(shard, count=1) == []
    assert [shard.state(id) for id in "abc"] == ["queued"] * 3, "one free slot is enough to requeue all"
    assert shard.settle("ann.1", complete(first[0])) == ["stale"]
    assert flaws(shard) == []
    for id in "abc":
        move_clock(shard, HOUR_MS)
        claim = shard.take("bob.2")
        assert (claim.id, claim.attempt, claim.failures, claim.deaths) == (id, 2, 0, 1)


def test_orphan_starts_in_the_same_claim_if_its_rate_has_a_token(shard: Shard) -> None:
    declare(shard, Limit.make("api", rate=(1, 3600), burst=2))
    shard.running("a")
    shard.new("b")
    assert take_over(shard) == ["a"]


def test_only_the_orphans_of_a_throttled_key_wait(shard: Shard) -> None:
    declare(shard, Limit.make("host", concurrency=5, each="key"))
    shard.enqueue(*(New(key, extra={"key": key}) for key in "ab"))
    shard.claim()
    shard.run("limit_act", "close", "host", "a", HOUR_MS)
    assert take_over(shard) == ["b"]
    move_clock(shard, HOUR_MS)
    assert shard.take("bob.2").id == "a"


def test_takeover_obeys_a_lowered_concurrency(shard: Shard) -> None:
    declare(shard, Limit.make("api", concurrency=3))
    shard.enqueue(*map(New, "abc"))
    shard.claim()
    shard.run("limit_act", "set", "api", "ada", "concurrency", 1)
    assert len(take_over(shard)) == 1
    assert flaws(shard) == []


@pytest.mark.parametrize("strict", [False, True])
def test_orphan_waits_in_its_position_while_the_concurrency_is_zero(shard: Shard, strict: bool) -> None:
    declare(shard, Limit.make("api", concurrency=1, each="key", strict=strict))
    shard.running("a")
    shard.new("b")
    shard.run("limit_act", "set", "api", "ada", "concurrency", 0)
    assert take_over(shard) == []
    assert flaws(shard) == []
    shard.run("limit_act", "reset", "api", "ada")
    assert shard.take("bob.2").id == "a"


def test_task_under_a_rate_becomes_poison(shard: Shard) -> None:
    declare(shard, Limit.make("api", rate=(1, 3600), burst=20))
    shard.running("a", "ann.0")
    for n in range(POISON + 1):
        assert shard.state("a") == "running"
        if n >= 2:
            assert shard.record("a")["tried"] == "0", "the task is tried alone"
            shard.redis.hset(shard.key("task:a"), "tried", shard.record("a")["attempt"])
        take_over(shard, dead=f"ann.{n}", agent=f"ann.{n + 1}")
    assert (shard.state("a"), shard.record("a")["reason"]) == ("dead", "poison")
    assert flaws(shard) == []
