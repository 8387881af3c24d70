"""Recovery after the Redis clock was briefly an hour or a day ahead.

Takeover must still happen within about a lease.
"""

from __future__ import annotations

import pytest

from tests.lua.shard import LEASE, Shard

HOUR, DAY = 3_600_000, 86_400_000


@pytest.mark.parametrize("ahead", [HOUR, DAY])
def test_clock_jump_delays_takeover_by_at_most_one_lease(shard: Shard, ahead: int) -> None:
    """Times that a sweep wrote meanwhile, and entries that were handed out then, look as if they were from just now."""
    shard.running("a", "ann.1")
    shard.redis.execute_command(
        "XCLAIM", shard.key("tasks:x"), "agents", "ann.1", 0, *shard.pending(), "TIME", shard.now() + ahead, "JUSTID"
    )
    shard.redis.hset(
        shard.key("sweep"),
        mapping={
            "tick": shard.now() + ahead,
            "grace": shard.now() + ahead + LEASE,
            "span": LEASE,
            "held": shard.now() + ahead,
        },
    )
    assert shard.sweep("bob.2") == ([], [])
    assert int(shard.redis.hget(shard.key("sweep"), "grace")) <= shard.now() + LEASE
    (told,) = shard.events("clock.went_back")
    assert abs(int(told["ms"]) - ahead) < 10_000
    # A lease later.
    for field in ("grace", "behind", "tick"):
        known = int(shard.redis.hget(shard.key("sweep"), field))
        shard.redis.hset(shard.key("sweep"), field, known - LEASE)
    shard.redis.hset(shard.key("sweep"), "tick", shard.now())
    orphans, _ = shard.sweep("bob.2")
    assert orphans == [("tasks:x", "ann.1")]
    (item,) = shard.claim("bob.2", orphans=orphans)
    assert (item.id, item.deaths) == ("a", 1)


@pytest.mark.parametrize("ahead", [HOUR, DAY])
def test_agent_whose_heartbeat_has_a_future_timestamp_still_expires(shard: Shard, ahead: int) -> None:
    id = shard.join("ann", "x")
    shard.join("bob", "x")
    shard.redis.delete(shard.key(f"agent:{id}"))
    shard.redis.zadd(shard.key("agents"), {id: shard.now() + ahead})
    shard.redis.hset(shard.key("sweep"), mapping={"tick": shard.now(), "held": shard.now() + ahead})
    assert shard.bury_agents()[0] == [id]


def test_sweep_reports_the_inbox_of_a_dead_agent_even_if_the_inbox_timestamp_is_in_the_future(shard: Shard) -> None:
    shard.redis.zadd(shard.key("inboxes"), {"ann.1": shard.now() + DAY, "bob.2": shard.now() + DAY})
    assert shard.sweep("bob.2")[1] == ["ann.1"]


@pytest.mark.parametrize("ahead", [HOUR, DAY])
def test_agent_that_died_during_a_clock_jump_expires_within_one_lease(shard: Shard, ahead: int) -> None:
    """Its card would have ended a lease after its last beat, by the clock of then."""
    id = shard.join("ann", "x")
    other = shard.join("bob", "x")
    lease = shard.ttl(f"agent:{id}")
    for one in (id, other):
        shard.redis.pexpire(shard.key(f"agent:{one}"), ahead + lease)
    shard.redis.zadd(shard.key("agents"), {id: shard.now() + ahead})
    dead, live, *_ = shard.bury_agents()
    assert (dead, sorted(live)) == ([], sorted([id, other]))
    assert 0 < shard.ttl(f"agent:{id}") <= 11_000
    assert shard.ttl(f"agent:{other}") > ahead, "a card of whom nothing odd is known stays as it is"
    assert float(shard.redis.zscore(shard.key("agents"), id)) <= shard.now()
