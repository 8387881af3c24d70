"""Membership scripts: agent_join, agent_beat, agent_leave, agent_expire, stream_open and mesh_open."""

from __future__ import annotations

import time

import pytest

from tests.lua.shard import LEASE, Shard, dead


def members(shard: Shard) -> list[tuple[str, str]]:
    return [(one["type"], one["agent"]) for one in shard.entries("members").values()]


def offers(shard: Shard, capability: str = "x") -> set[str]:
    return set(shard.redis.smembers(shard.key(f"cap:{capability}:agents")))


def test_each_join_gets_a_unique_agent_id(shard: Shard) -> None:
    assert [shard.join("ann", "x"), shard.join("ann", "x"), shard.join("bob", "x")] == ["ann.1", "ann.2", "bob.3"]
    assert offers(shard) == {"ann.1", "ann.2", "bob.3"}
    assert members(shard) == [("joined", "ann.1"), ("joined", "ann.2"), ("joined", "bob.3")]


def test_join_stores_the_agent_record_with_a_ttl_of_one_lease(shard: Shard) -> None:
    shard.join("ann", "x", boot="b1")
    card = shard.redis.hgetall(shard.key("agent:ann.1"))
    assert card.pop("joined_at")
    assert card == {"name": "ann", "epoch": "1", "boot": "b1", "state": "ready"}
    assert 0 < shard.ttl("agent:ann.1") <= LEASE
    assert abs(shard.redis.zscore(shard.key("agents"), "ann.1") - shard.now()) < 5000


def test_heartbeat_renews_the_lease(shard: Shard) -> None:
    shard.join("ann", "x")
    shard.redis.pexpire(shard.key("agent:ann.1"), 100)
    assert shard.beat("ann.1", "x") == "ok"
    assert shard.ttl("agent:ann.1") > 100
    assert len(members(shard)) == 1


def test_heartbeat_returns_the_paused_capabilities(shard: Shard) -> None:
    shard.join("ann", "x", "y")
    shard.redis.hset(shard.key("cap:y"), "paused", "joe")
    reply = shard.run("agent_beat", "ann.1", "ann", 1, "boot", LEASE, 0, "", 0, "x", "y")
    assert (reply[0], reply[2:]) == ("ok", ["y"])


def test_heartbeat_repeats_many_pauses_until_the_agent_shows_that_it_has_them(shard: Shard) -> None:
    names, lease = [f"c{n}" for n in range(20)], 10**11
    id = shard.join("ann", *names)
    shard.redis.hset(shard.key("cap:c3"), "paused", "joe")

    def beat(mark: str) -> list[str]:
        return list(shard.run("agent_beat", id, "ann", 1, "boot", lease, 0, "", 1, "pauses_read", mark, *names)[2:])

    mark, *paused = beat("")
    assert paused == ["c3"]
    assert beat("") == [mark, "c3"], "the first reply was lost"
    assert beat(mark[1:]) == ["?"]
    shard.redis.xadd(shard.key("control"), {"type": "pause"})
    assert beat(mark[1:])[1:] == ["c3"]


def test_heartbeat_and_leave_are_rejected_if_another_process_owns_the_agent_id(shard: Shard) -> None:
    shard.join("ann", "x", boot="theirs")
    before = shard.dump()
    assert shard.beat("ann.1", "x", boot="mine") == "taken"
    assert shard.leave("ann.1", "x", boot="mine") == "stale"
    assert shard.dump() == before


def test_heartbeat_restores_a_lost_registration(shard: Shard) -> None:
    """After FLUSHALL, or a freeze: it keeps its id, and nobody else can get it."""
    assert shard.beat("ann.7", "x") == "back"
    assert offers(shard) == {"ann.7"}
    assert shard.ttl("agent:ann.7") > 0
    assert shard.redis.smembers(shard.key("caps")) == {"x"}
    assert shard.join("ann", "x") == "ann.8"
    assert shard.beat("ann.7", "x") == "ok"


def test_agent_id_counter_does_not_go_back_when_an_older_agent_rejoins(shard: Shard) -> None:
    for _ in range(3):
        shard.join("ann")
    shard.redis.delete(shard.key("agent:ann.1"))
    assert shard.beat("ann.1") == "back"
    assert shard.join("bob") == "bob.4"


def test_leave_removes_the_agent_immediately(shard: Shard) -> None:
    shard.join("ann", "x")
    assert shard.leave("ann.1", "x") == "ok"
    assert offers(shard) == set()
    assert shard.redis.exists(shard.key("agent:ann.1"), shard.key("agents")) == 0
    assert members(shard) == [("joined", "ann.1"), ("left", "ann.1")]
    before = shard.dump()
    assert shard.leave("ann.1", "x") == "ok"
    assert shard.dump() == before


def test_agent_without_heartbeats_is_declared_dead(shard: Shard) -> None:
    shard.join("ann", "x", "y")
    shard.join("bob", "x")
    shard.crash("ann.1")
    assert shard.bury_agents() == (["ann.1"], ["bob.2"])
    assert (offers(shard), offers(shard, "y")) == ({"bob.2"}, set())
    assert members(shard)[-1] == ("died", "ann.1")
    before = shard.dump()
    assert shard.bury_agents() == ([], ["bob.2"])
    assert shard.dump() == before


def test_dead_agents_are_expired_in_batches(shard: Shard) -> None:
    for number in range(5):
        shard.join("ann", "x")
        shard.crash(f"ann.{number + 1}")
    assert [len(shard.bury_agents(limit=2)[0]) for _ in range(4)] == [2, 2, 1, 0]


def test_dead_agent_rejoins_with_its_next_heartbeat(shard: Shard) -> None:
    shard.join("ann", "x")
    shard.crash("ann.1")
    shard.bury_agents()
    assert shard.beat("ann.1", "x") == "back"
    assert offers(shard) == {"ann.1"}
    assert shard.bury_agents() == ([], ["ann.1"])


def test_stream_open_creates_and_registers_streams_and_their_consumer_groups(shard: Shard) -> None:
    shard.raw(payload="{}")
    shard.open("ann.1")
    assert shard.redis.smembers(shard.key("caps")) == {"x"}
    assert shard.redis.zrange(shard.key("inboxes"), 0, -1) == ["ann.1"]
    assert len(shard.read("ann.1")) == 1, "what was added before is not lost"
    before = shard.dump()
    shard.open("ann.1")
    assert shard.dump() == before


def test_stream_open_reports_and_skips_a_key_of_the_wrong_type(shard: Shard) -> None:
    shard.redis.set(shard.key("tasks:x"), "mine")
    shard.open("ann.1")
    assert [one["stream"] for one in shard.events("stream.unusable")] == [shard.key("tasks:x")]
    assert shard.redis.exists(shard.key("inbox:ann.1"))
    shard.redis.delete(shard.key("tasks:x"))


def test_opening_an_existing_mesh_does_not_overwrite_its_settings(shard: Shard) -> None:
    assert shard.run("mesh_open", 1, 4, "a b c d")[:5] == ["created", "1", "4", "", "a b c d"]
    assert shard.run("mesh_open", 2, 8, "x")[:5] == ["ok", "1", "4", "", "a b c d"]


def test_mesh_open_builds_the_dead_letter_index_for_an_older_mesh(shard: Shard) -> None:
    """That version knew neither the list nor the field ``tags``."""
    shard.run("mesh_open", 2, 1, "t")
    shard.settle("ann.1", dead(shard.running("a")))
    (entry,) = shard.entries("dead:x")
    shard.redis.hdel(shard.key("meta"), "tags")
    shard.redis.delete(shard.key("letters"))
    own = shard.prefix[1:-2]
    assert [shard.run("mesh_open", 2, 1, "t")[4] for _ in range(2)] == [own, own]
    assert shard.redis.zrange(shard.key("letters"), 0, -1, withscores=True) == [("x", float(entry.partition("-")[0]))]


def test_mesh_open_creates_the_mesh_even_if_an_agent_heartbeat_arrived_first(shard: Shard) -> None:
    """After FLUSHALL an agent may come back before a client opens the mesh."""
    shard.beat("ann.3")
    assert shard.run("mesh_open", 1, 4, "a b c d")[:5] == ["created", "1", "4", "", "a b c d"]
    assert shard.redis.hget(shard.key("meta"), "epoch") == "3"


@pytest.mark.parametrize(
    "ms", [0, 951782399999, 951782400000, 1709164800123, 1735689599999, 4102444800000, 1763822757045, 253402300799999]
)
def test_timestamps_are_formatted_as_iso_8601(shard: Shard, ms: int) -> None:
    from streammesh.store.scripts import load_script

    text = load_script("mesh_open").text.partition("local meta")[0] + "return lib.iso(tonumber(ARGV[1]))"
    expected = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(ms // 1000)) + f".{ms % 1000:03}Z"
    assert shard.redis.eval(text, 1, shard.prefix, ms) == expected


def silence(shard: Shard, *ids: str, ago: int) -> None:
    """They beat last so many ms ago, and their lease has ended."""
    for id in ids:
        shard.redis.zadd(shard.key("agents"), {id: shard.now() - ago})
        shard.crash(id)


def expire(shard: Shard, limit: int = 50) -> tuple[list[str], int, int]:
    """(dead now, how many live, how many of these are spared)"""
    dead, live, now, spared, _ = shard.run("agent_expire", limit, 2 * LEASE, LEASE // 2)
    assert abs(int(now) - shard.now()) < 5000
    return sorted(dead), len(live), int(spared)


def test_agent_expiry_with_a_batch_size_of_zero_changes_nothing(shard: Shard) -> None:
    shard.join("ann", "x")
    shard.join("bob", "x")
    silence(shard, "ann.1", ago=99 * LEASE)
    before = shard.dump()
    assert expire(shard, limit=0) == ([], 2, 1)
    assert shard.dump() == before
    assert expire(shard) == (["ann.1"], 1, 0)


def test_agents_get_one_extra_lease_before_expiry_if_most_agents_miss_their_heartbeats(shard: Shard) -> None:
    for _ in range(5):
        shard.join("ann", "x")
    silence(shard, "ann.1", "ann.2", "ann.3", ago=LEASE + 1)
    assert expire(shard) == expire(shard) == ([], 5, 3)
    assert [(one["silent"], one["alive"]) for one in shard.events("agents.held")] == [("3", "2")], "said once"
    shard.beat("ann.1", "x")
    assert expire(shard) == ([], 5, 2), "the others may be back in a moment as well"
    silence(shard, "ann.1", "ann.4", "ann.5", ago=2 * LEASE + 1)
    assert expire(shard) == (["ann.1", "ann.4", "ann.5"], 2, 2), "silent for two leases: dead, however many"
    silence(shard, "ann.2", "ann.3", ago=2 * LEASE + 1)
    assert expire(shard) == (["ann.2", "ann.3"], 0, 0)


def test_agents_that_miss_their_heartbeats_expire_without_extra_delay_if_they_are_a_minority(shard: Shard) -> None:
    for _ in range(5):
        shard.join("ann", "x")
    silence(shard, "ann.1", "ann.2", ago=LEASE + 1)
    assert expire(shard) == (["ann.1", "ann.2"], 3, 0)


def test_agents_get_a_grace_period_before_expiry_if_no_liveness_check_ran_for_a_whole_lease(shard: Shard) -> None:
    shard.join("ann", "x")
    shard.join("bob", "x")
    silence(shard, "ann.1", ago=99 * LEASE)
    shard.redis.hset(shard.key("sweep"), "tick", str(shard.now() - LEASE))
    assert expire(shard) == ([], 2, 1)
    shard.redis.hset(shard.key("sweep"), mapping={"tick": str(shard.now()), "grace": str(shard.now() + LEASE)})
    assert expire(shard) == ([], 2, 1)
    shard.redis.hset(shard.key("sweep"), "grace", str(shard.now() - 1))
    assert expire(shard) == (["ann.1"], 1, 0)


def beat_of(shard: Shard, id: str) -> str:
    return str(shard.redis.zscore(shard.key("agents"), id))


def vanish(shard: Shard, **missed: str) -> list[str]:
    words = [word for id, beat in missed.items() for word in (id.replace("_", "."), beat)]
    return list(shard.run("agent_remove_disconnected", *words))


def test_disconnected_agent_is_declared_dead_before_its_lease_ends(shard: Shard) -> None:
    shard.join("ann", "x")
    shard.join("bob", "x")
    assert vanish(shard, ann_1=beat_of(shard, "ann.1")) == ["ann.1"]
    assert shard.redis.exists(shard.key("agent:ann.1")) == 0
    assert [fields["type"] for _, fields in shard.redis.xrange(shard.key("control"))] == ["vanished"]
    assert list(shard.entries("members").values())[-1]["reason"] == "vanished"
    # Asked again, or by another one: nothing more happens, and everybody learns whose work may move.
    assert vanish(shard, ann_1="1") == []
    assert shard.bury_agents() == ([], ["bob.2"])
    assert shard.vanished == ["ann.1"]
    assert offers(shard) == {"bob.2"}


def test_disconnected_agent_with_an_expired_lease_is_removed_despite_the_grace_period(shard: Shard) -> None:
    """After a time in which nobody lived, nobody else may be taken for dead."""
    shard.join("ann", "x")
    shard.join("bob", "x")
    silence(shard, "ann.1", ago=99 * LEASE)
    shard.redis.hset(shard.key("sweep"), "tick", str(shard.now() - LEASE))
    assert expire(shard) == ([], 2, 1)
    assert vanish(shard, ann_1=beat_of(shard, "ann.1")) == ["ann.1"]
    assert shard.bury_agents() == ([], ["bob.2"])
    assert shard.vanished == ["ann.1"]


def test_agent_is_not_removed_if_it_sent_a_heartbeat_after_the_disconnect(shard: Shard) -> None:
    shard.join("ann", "x")
    missed = str(float(beat_of(shard, "ann.1")) - 1)
    before = shard.dump()
    assert vanish(shard, ann_1=missed, joe_9="1") == []
    assert shard.dump() == before


def test_agent_removed_as_disconnected_rejoins_with_its_next_heartbeat(shard: Shard) -> None:
    shard.join("ann", "x")
    vanish(shard, ann_1=beat_of(shard, "ann.1"))
    assert shard.beat("ann.1", "x") == "back"
    assert shard.bury_agents() == ([], ["ann.1"])
    assert shard.vanished == []


def test_disconnected_agent_marker_expires_when_the_agent_lease_would_have_ended(shard: Shard) -> None:
    shard.join("ann", "x")
    vanish(shard, ann_1=beat_of(shard, "ann.1"))
    left = shard.redis.zscore(shard.key("vanished"), "ann.1") - shard.now()
    assert LEASE < 50_000 < left <= 60_000, "who found it gone may die as well, before its work has moved"
    shard.redis.zadd(shard.key("vanished"), {"ann.1": shard.now() - 1})
    shard.bury_agents()
    assert shard.vanished == []


def test_evicted_agent_is_removed_and_cannot_rejoin(shard: Shard) -> None:
    ann, bob = shard.join("ann", "x"), shard.join("bob", "x")
    assert shard.run("agent_evict", ann, "cli") == "ok"
    assert shard.run("agent_evict", ann, "cli") == "missing"
    assert shard.run("agent_evict", "nobody.9", "cli") == "missing"
    last = list(shard.entries("members").values())[-1]
    assert (last["type"], last["agent"], last["reason"], last["capabilities"]) == ("died", ann, "evicted", "x")
    before = shard.dump()
    assert shard.beat(ann, "x") == "evicted"
    assert shard.dump() == before, "its beat changes nothing"
    assert shard.beat(bob, "x") == "ok"
    assert shard.redis.smembers(shard.key("cap:x:agents")) == {bob}
    assert shard.redis.zscore(shard.key("vanished"), ann) >= shard.now(), "its work may move at once"
    assert 0 < shard.ttl("vanished") <= 86_400_000
    shard.redis.delete(shard.key("vanished"))
