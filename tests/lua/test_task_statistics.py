"""Task statistics: agent_beat and the scripts that end tasks count each event once."""

from __future__ import annotations

import json

from tests.lua.shard import LEASE, Shard, dead


def report(shard: Shard, number: int, said: str) -> None:
    shard.run("agent_beat", "ann.1", "ann", 1, "boot", LEASE, number, said, 1, "state", "ready", "x")


def totals(shard: Shard, capability: str = "x") -> dict[str, int]:
    return {name: int(count) for name, count in shard.redis.hgetall(shard.key(f"totals:{capability}")).items()}


def test_repeated_statistics_report_is_counted_once(shard: Shard) -> None:
    shard.join("ann", "x")
    report(shard, 1, "x started 2 run_ms 40 run_to_0.025 2\ny started 1")
    report(shard, 1, "x started 2 run_ms 40 run_to_0.025 2\ny started 1")
    assert totals(shard) == {"started": 2, "run_ms": 40, "run_to_0.025": 2}
    assert totals(shard, "*") == {"started": 3, "run_ms": 40}
    # Also where its registration was lost meanwhile.
    shard.crash("ann.1")
    report(shard, 1, "x started 2")
    report(shard, 2, "x started 5")
    assert totals(shard)["started"] == 7
    assert 0 < shard.ttl("reported:ann.1") <= 3_600_000


def test_statistics_snapshots_are_stored_in_hourly_hashes_that_expire(shard: Shard) -> None:
    shard.join("ann", "x")
    for number in (1, 2):
        report(shard, number, "x started 2 wait_ms 7")
    key, fine = sorted(shard.redis.keys(shard.key("hour:x:*")))
    assert fine == f"{key}:fine"
    assert 3_600_000 < shard.redis.pttl(fine) <= 3_900_000
    kept = [json.loads(said) for said in shard.redis.hvals(key)]
    assert kept[0] == dict.fromkeys(kept[0], 0), "nothing was counted before"
    assert {"started", "wait_ms", "run_ms", "dead"} <= set(kept[0])
    assert 25 * 3_600_000 < shard.redis.pttl(key) <= 26 * 3_600_000


def test_statistics_count_tasks_that_are_cancelled_or_expire_before_starting(shard: Shard) -> None:
    shard.new("a")
    shard.cancel("a", "a")
    shard.new("b", extra={"deadline": str(shard.now() - 1)})
    shard.claim("ann.1")
    assert totals(shard) == {"cancelled": 1, "expired": 1}
    assert totals(shard, "*") == totals(shard)


def test_dead_letter_increments_the_dead_counter(shard: Shard) -> None:
    held = shard.running("a")
    for _ in range(2):
        shard.settle("ann.1", dead(held))
    assert totals(shard) == {"dead": 1}
