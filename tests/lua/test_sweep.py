"""task_find_orphans: finding the entries of dead consumers, and the grace period after a stall."""

from __future__ import annotations

from tests.lua.shard import FAR, LEASE, Shard


def orphaned(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.crash("ann.1")


def tick(shard: Shard, ago: int) -> None:
    """The last sweep was so many ms ago."""
    shard.redis.hset(shard.key("sweep"), "tick", str(shard.now() - ago))


def test_sweep_reports_dead_agents_that_still_hold_tasks(shard: Shard) -> None:
    orphaned(shard)
    assert shard.sweep("bob.2") == ([("tasks:x", "ann.1")], [])
    assert shard.sweep("ann.1", "bob.2") == ([], [])


def test_dead_agent_sweep_writes_nothing_except_the_last_sweep_time(shard: Shard) -> None:
    orphaned(shard)
    before = shard.dump()
    shard.sweep("bob.2")
    after = shard.dump()
    assert set(after.pop("sweep")[0]) == {"tick"}
    assert after == before


def test_sweep_waits_one_lease_after_an_outage_before_reporting_tasks_of_dead_agents(shard: Shard) -> None:
    """The server stood still, or nobody was there: live agents had no chance to beat either."""
    orphaned(shard)
    tick(shard, LEASE)
    assert shard.sweep("bob.2", stall=LEASE // 2) == ([], [])
    grace = int(shard.redis.hget(shard.key("sweep"), "grace"))
    assert 0 < grace - shard.now() <= LEASE
    assert shard.sweep("bob.2") == ([], [])
    shard.redis.hset(shard.key("sweep"), "grace", str(shard.now()))
    assert shard.sweep("bob.2")[0] == [("tasks:x", "ann.1")]


def test_tasks_of_a_disconnected_agent_are_taken_over_even_in_the_grace_period_after_an_outage(shard: Shard) -> None:
    orphaned(shard)
    shard.running("b", "cid.3")
    shard.crash("cid.3")
    for agent in ("ann.1", "cid.3"):
        shard.redis.zadd(shard.key("inboxes"), {agent: shard.now() - 2 * LEASE})
    tick(shard, LEASE)
    assert shard.sweep("bob.2", "gone ann.1") == ([("tasks:x", "ann.1")], ["ann.1"])
    orphans = [("tasks:x", "cid.3"), ("tasks:x", "ann.1")]
    assert [one.id for one in shard.claim("bob.2", orphans=orphans, vanished=["ann.1"])] == ["a"]


def test_sweep_reports_dead_agents_without_a_grace_period_if_the_previous_sweep_was_recent(shard: Shard) -> None:
    orphaned(shard)
    tick(shard, LEASE // 4)
    assert shard.sweep("bob.2")[0] == [("tasks:x", "ann.1")]


def test_sweep_by_an_agent_with_a_short_lease_does_not_shorten_the_grace_period_after_an_outage(shard: Shard) -> None:
    far = str(shard.now() + 10 * LEASE)
    shard.redis.hset(shard.key("sweep"), mapping={"grace": far, "span": str(10 * LEASE)})
    tick(shard, LEASE)
    shard.sweep("bob.2")
    assert shard.redis.hget(shard.key("sweep"), "grace") == far


def test_idle_consumers_of_dead_agents_are_deleted_when_nothing_is_pending(shard: Shard) -> None:
    shard.open("ann.1")
    shard.read("ann.1")
    shard.new("a")
    shard.read("ann.1")
    shard.cancel("a")

    def consumers() -> list[str]:
        return [one["name"] for one in shard.redis.xinfo_consumers(shard.key("tasks:x"), "agents")]

    shard.sweep("bob.2")
    assert consumers() == ["ann.1"], "it may only have paused"
    shard.run("task_find_orphans", 0, LEASE, 1, FAR, "ann.1", streams=["tasks:x"])
    assert consumers() == ["ann.1"], "it lives"
    now = shard.now()
    while shard.now() <= now + 1:
        pass
    shard.run("task_find_orphans", 0, LEASE, 1, FAR, "bob.2", streams=["tasks:x"])
    assert consumers() == ["ann.1"], "as long as there are no more of them than agents"
    shard.new("b")
    shard.read("bob.2")
    shard.run("task_find_orphans", 0, LEASE, 1, FAR, "bob.2", streams=["tasks:x"])
    assert consumers() == ["bob.2"]


def test_consumers_with_pending_entries_are_never_deleted(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.run("task_find_orphans", 0, LEASE, 1, FAR, "bob.2", streams=["tasks:x"])
    assert list(shard.pending().values()) == ["ann.1"]


def test_sweep_skips_missing_streams(shard: Shard) -> None:
    shard.redis.set(shard.key("tasks:y"), "mine")
    assert shard.sweep("bob.2", streams=["tasks:x", "tasks:y"]) == ([], [])
    shard.redis.delete(shard.key("tasks:y"))


def test_sweep_reports_the_inbox_of_an_agent_that_has_been_gone_for_a_lease(shard: Shard) -> None:
    for agent, age in (("ann.1", 2 * LEASE), ("bob.2", 2 * LEASE), ("new.3", 0)):
        shard.open(agent)
        shard.redis.zadd(shard.key("inboxes"), {agent: shard.now() - age})
    assert shard.sweep("bob.2")[1] == ["ann.1"]


def test_sweep_reports_new_queues_and_the_time_until_the_next_delayed_task(shard: Shard) -> None:
    streams = ["tasks:x", "tasks:x:high", "tasks:x:low"]
    assert shard.run("task_find_orphans", LEASE, LEASE, 1, FAR, streams=streams)[2:4] == ["", []]
    shard.new("late", when="+60000")
    shard.new("soon", when="+30000")
    shard.redis.xadd(shard.key("tasks:x:low"), {"payload": "{}"})
    due, appeared = shard.run("task_find_orphans", LEASE, LEASE, 1, FAR, streams=streams)[2:4]
    assert 29_000 < int(due) <= 30_000
    assert appeared == [4]
    tick(shard, 2 * LEASE)
    assert shard.run("task_find_orphans", LEASE, LEASE, 1, FAR, streams=streams)[3] == [4], (
        "also while nothing may be taken over"
    )


def test_sweep_reports_no_dead_agents_if_its_list_of_live_agents_is_outdated(shard: Shard) -> None:
    orphaned(shard)
    streams = ["tasks:x"]
    assert shard.run("task_find_orphans", LEASE, LEASE, 1, shard.now() - LEASE - 1, "bob.2", streams=streams)[0] == []
    assert shard.run("task_find_orphans", LEASE, LEASE, 1, shard.now(), "bob.2", streams=streams)[0] == [2, "ann.1"]
