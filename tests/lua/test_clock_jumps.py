"""Recovery after the Redis clock was briefly an hour or a day ahead.

Takeover must still happen within about a lease.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.lua.shard import LEASE, Shard
from tests.support.eventually import eventually_sync
from tests.support.servers import Clock, Server
from tests.support.topologies import Cluster

HOUR, DAY = 3_600_000, 86_400_000


@pytest.fixture
def clock(tmp_path: Path) -> Clock:
    try:
        return Clock(tmp_path)
    except FileNotFoundError as error:
        pytest.skip(str(error))


@pytest.fixture
def jumping(each_server: Server, tmp_path: Path, clock: Clock, namespace: str) -> Iterator[Shard]:
    """A shard on a server with its own clock, because XCLAIM cannot set a time in the future."""
    server: Server | Cluster
    if isinstance(each_server, Cluster):
        server = Cluster("valkey", tmp_path / "nodes", primaries=1, replicas=0, clock=clock)
    else:
        server = Server(each_server.flavour, tmp_path, clock=clock)
    server.start()
    try:
        with closing(Shard(server.url, namespace)) as shard:
            yield shard
    finally:
        server.stop()


def jump(shard: Shard, clock: Clock, ahead: int) -> None:
    """Move the clock and wait until the server sees it, because Valkey caches the time."""
    clock.move(ahead / 1000)
    eventually_sync(lambda: abs(shard.now() - ahead - time.time() * 1000) < LEASE / 2)


@pytest.mark.parametrize("swept", [True, False], ids=["seen by a sweep", "between two sweeps"])
def test_clock_jump_delays_takeover_by_at_most_one_lease(jumping: Shard, clock: Clock, swept: bool) -> None:
    shard = jumping
    jump(shard, clock, HOUR)
    for id in "abc":
        shard.running(id, "ann.1")
    if swept:
        shard.redis.hset(shard.key("sweep"), "tick", shard.now() - HOUR)
        assert shard.sweep("ann.1", "bob.2") == ([], [])
    jump(shard, clock, 0)
    orphans, _ = shard.sweep("bob.2")
    assert shard.claim("bob.2", orphans=orphans) == [], "the agent may only be frozen"
    jumps = [int(event["ms"]) for event in shard.events("clock.went_back")]
    assert jumps == [pytest.approx(HOUR, abs=10_000)] * swept
    if swept:
        assert orphans == []
        assert int(shard.redis.hget(shard.key("sweep"), "grace")) <= shard.now() + LEASE

    jump(shard, clock, LEASE + 1_000)
    shard.redis.hset(shard.key("sweep"), "tick", shard.now())
    orphans, _ = shard.sweep("bob.2")
    assert orphans == [("tasks:x", "ann.1")]
    taken = shard.claim("bob.2", orphans=orphans)
    assert [(item.id, item.deaths) for item in taken] == [(id, 1) for id in "abc"]


def test_group_takes_over_the_messages_that_a_member_held_during_a_clock_jump(jumping: Shard, clock: Clock) -> None:
    def take(member: str) -> list[str]:
        return [item[0] for item in jumping.run("topic_take", "news", "readers", member, 10, LEASE, 5)[4]]

    entry = jumping.redis.xadd(jumping.key("topic:news"), {"payload": "1"})
    jump(jumping, clock, HOUR)
    assert take("ann.1") == [entry]
    jump(jumping, clock, 0)
    assert take("bob.2") == []
    jump(jumping, clock, LEASE + 1_000)
    assert take("bob.2") == [entry]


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
