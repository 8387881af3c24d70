"""due_correct: timers that were set while the clock was ahead are reset to their requested delay."""

from __future__ import annotations

from tests.lua.run_shard import Runs
from tests.lua.shard import Shard, fail

HOUR = 3_600_000


def check(shard: Shard, count: int = 500) -> int:
    """One pass over all pages; how many were set anew."""
    cursor, anew = "0", 0
    while True:
        cursor, some, *_ = shard.run("due_correct", cursor, count)
        anew += int(some)
        if cursor == "0":
            return anew


def set_ahead(shard: Shard, by: int = HOUR) -> None:
    """As if the clock had been ahead when all of it was set."""
    for member in shard.redis.zrange(shard.key("due"), 0, -1):
        shard.redis.zincrby(shard.key("due"), by, member)


def test_clock_correction_resets_delay_and_retry_timers_to_their_requested_duration(shard: Shard) -> None:
    shard.settle("ann.1", fail(shard.running("retry"), wait=7000))
    shard.new("later", when="+5000")
    set_ahead(shard)
    assert check(shard) == 2
    for id, wait in (("retry", 7000), ("later", 5000)):
        left = shard.due()[id] - shard.now()
        assert wait - 3000 < left <= wait
        assert int(shard.record(id)["due"]) == shard.due()[id]
    assert check(shard) == 0


def test_clock_correction_resets_the_start_timer_of_a_run_to_the_requested_delay(shard: Shard) -> None:
    runs = Runs(shard)
    runs.start("soon", begins="+5000")
    set_ahead(shard)
    assert check(shard) == 1
    assert 2000 < shard.due()["wake soon"] - shard.now() <= 5000


def test_clock_correction_leaves_absolute_due_times_unchanged(shard: Shard) -> None:
    shard.new("at", when=str(shard.now() + 48 * HOUR))
    shard.new("right", when="+5000")
    Runs(shard).start("run", begins=str(shard.now() + 48 * HOUR))
    Runs(shard).start("right", begins=f"+{HOUR}")
    before = shard.dump()
    assert check(shard) == 0
    assert shard.dump() == before


def test_clock_correction_processes_many_timers_in_pages(shard: Shard) -> None:
    for n in range(300):
        shard.new(f"t{n}", when="+5000")
    set_ahead(shard)
    assert check(shard, 10) == 300
    assert max(shard.due().values()) <= shard.now() + 5000


def test_malformed_timers_do_not_block_clock_correction(shard: Shard) -> None:
    shard.new("later", when="+5000")
    shard.redis.set(shard.key("task:odd"), "mine")
    shard.redis.zadd(
        shard.key("due"), {"task:odd": 1, "run odd": 2, "vote \xff": 3, "auction": 4, "": 5, "x y": float("inf")}
    )
    shard.redis.zincrby(shard.key("due"), HOUR, "task:later")
    assert check(shard) == 1
    shard.redis.delete(shard.key("task:odd"))
