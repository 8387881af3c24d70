"""task_claim takes over the tasks of dead agents only, counts each death and detects poison tasks."""

from __future__ import annotations

import pytest

from tests.lua.shard import LEASE, New, Shard, complete, dead


def test_agent_crash_is_not_counted_against_a_task_that_had_not_started(shard: Shard) -> None:
    entry = shard.new("a")
    shard.open()
    shard.read("ann.1")
    shard.crash("ann.1")
    one = shard.take("bob.2", orphans=[("tasks:x", "ann.1")])
    assert (one.entry, one.attempt, one.deaths) == (entry, 1, 0)
    assert shard.pending() == {entry: "bob.2"}


def test_task_of_a_crashed_agent_is_taken_over_and_the_crash_is_counted_against_the_task(shard: Shard) -> None:
    first = shard.running("a", "ann.1")
    shard.crash("ann.1")
    second = shard.take("bob.2", orphans=[("tasks:x", "ann.1")])
    assert (second.entry, second.attempt, second.deaths) == (first.entry, 2, 1)
    record = shard.record("a")
    assert (record["agent"], record["attempt"], record["deaths"]) == ("bob.2", "2", "1")
    assert shard.settle("ann.1", complete(first)) == ["stale"]
    assert shard.settle("bob.2", complete(second)) == ["ok"]


def test_agent_that_renewed_within_its_lease_keeps_its_tasks(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.age("ann.1", ms=LEASE - 2000)
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    assert shard.record("a")["agent"] == "ann.1"


def test_tasks_are_not_taken_over_during_the_grace_period_after_a_redis_outage(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.crash("ann.1")
    shard.redis.hset(shard.key("sweep"), "grace", str(shard.now() + 5000))
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    shard.redis.hset(shard.key("sweep"), "grace", str(shard.now()))
    assert shard.take("bob.2", orphans=[("tasks:x", "ann.1")]).id == "a"


def test_task_is_dead_lettered_after_four_agent_crashes_including_two_while_running_in_isolation(shard: Shard) -> None:
    shard.new("a", payload='{"n":1}', extra={"waiters": "cli"})
    last = shard.take("a.1")
    for number in (1, 2, 3):
        shard.crash(f"a.{number}")
        last = shard.take(f"a.{number + 1}", orphans=[("tasks:x", f"a.{number}")])
        assert last.deaths == number
        if number >= 2:
            assert shard.run("task_try_alone", f"a.{number + 1}", "a", last.attempt, "now") == "ok"
    shard.crash("a.4")
    assert shard.claim("a.5", orphans=[("tasks:x", "a.4")]) == []
    record = shard.record("a")
    assert (record["state"], record["reason"], record["deaths"], record["attempt"]) == ("dead", "poison", "4", "4")
    assert shard.ttl("task:a") > 0
    (letter,) = shard.letters()
    assert (letter["id"], letter["payload"], letter["reason"], letter["attempts"], letter["agent"]) == (
        "a",
        '{"n":1}',
        "poison",
        "4",
        "a.4",
    )
    assert shard.entries() == {} == shard.pending()
    assert [reply["state"] for reply in shard.replies("cli")] == ["dead"]
    assert shard.settle("a.4", dead(last)) == ["stale"], "what the last one says when it comes back was not recorded"


def test_long_running_task_is_dead_lettered_only_after_six_agent_crashes(shard: Shard) -> None:
    """A person who kills agents also interrupts the tasks that they are at."""
    shard.new("a")
    last = shard.take("a.1")
    for number in range(1, 7):
        shard.redis.hset(shard.key("task:a"), "started_at", "2024-01-01T00:00:00.000Z")
        if number > 2:
            assert shard.run("task_try_alone", f"a.{number}", "a", last.attempt, "over") == "ok"
        shard.crash(f"a.{number}")
        taken = shard.claim(f"a.{number + 1}", orphans=[("tasks:x", f"a.{number}")])
        assert [one.deaths for one in taken] == [number][: number < 6]
        last = taken[0] if taken else last
    assert (shard.state("a"), shard.record("a")["reason"], last.attempt) == ("dead", "poison", 6)


def test_a_cancelled_task_whose_agent_died_does_not_run_again(shard: Shard) -> None:
    shard.running("a", "ann.1", extra={"waiters": "cli"})
    assert shard.cancel("a", by="joe") == ["running ann.1"]
    shard.crash("ann.1")
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    assert (shard.state("a"), shard.record("a")["error"]) == ("cancelled", "cancelled by joe")
    assert shard.ttl("task:a") > 0
    assert shard.entries() == {}
    assert [reply["state"] for reply in shard.replies("cli")] == ["cancelled"]


def test_task_of_a_crashed_agent_expires_instead_of_running_again_if_its_deadline_has_passed(shard: Shard) -> None:
    one = shard.running("a", "ann.1", extra={"deadline": "+60000"})
    shard.redis.xdel(shard.key("tasks:x"), one.entry)
    assert shard.record("a")["state"] == "running"
    shard.redis.delete(shard.key("tasks:x"), shard.key("task:a"))
    shard.open()
    shard.raw(id="b", payload="{}", deadline=str(shard.now() + 150))
    shard.take("ann.1")
    shard.crash("ann.1")
    while shard.now() < int(shard.record("b")["deadline"]):
        pass
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    assert shard.state("b") == "expired"


def test_takeover_emits_an_entry_lost_event_if_the_stream_entry_of_the_task_was_deleted(shard: Shard) -> None:
    one = shard.running("a", "ann.1")
    shard.crash("ann.1")
    shard.redis.xdel(shard.key("tasks:x"), one.entry)
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    assert [event["entry"] for event in shard.events("stream.entry_lost")] == [one.entry]
    assert shard.pending() == {}


def test_claim_still_works_if_the_stream_with_the_tasks_of_a_crashed_agent_was_deleted(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.crash("ann.1")
    shard.redis.delete(shard.key("tasks:x"))
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    shard.new("b")
    assert shard.take("bob.2", orphans=[("tasks:x", "ann.1")]).id == "b"


def test_claim_takes_tasks_of_crashed_agents_before_new_tasks_and_returns_at_most_count_tasks(shard: Shard) -> None:
    shard.enqueue(*(New(f"t{n}") for n in range(5)))
    shard.claim("ann.1", count=3)
    shard.crash("ann.1")
    assert [one.id for one in shard.claim("bob.2", 2, orphans=[("tasks:x", "ann.1")])] == ["t0", "t1"]
    assert [one.id for one in shard.claim("bob.2", 2, orphans=[("tasks:x", "ann.1")])] == ["t2", "t3"]


@pytest.mark.costly
@pytest.mark.full
def test_one_claim_deletes_thousands_of_duplicate_stream_entries_held_by_crashed_agents(shard: Shard) -> None:
    """More entries to be dropped than Lua can pass as arguments of one call."""
    shard.open()
    with shard.redis.pipeline(transaction=False) as pipe:
        for _ in range(9000):
            pipe.xadd(shard.key("tasks:x"), {"id": "a", "payload": "{}"})
        pipe.execute()
    shard.new("a")
    shard.redis.xtrim(shard.key("tasks:x"), maxlen=9001)
    consumers = [f"d.{n}" for n in range(9)]
    for consumer in consumers:
        shard.read(consumer, count=1000)
        shard.age(consumer)
    shard.claim("bob.2", 1000, orphans=[("tasks:x", consumer) for consumer in consumers])
    assert len(shard.entries()) <= 1


def test_late_outcome_from_an_agent_declared_dead_is_ignored_for_a_cancelled_task(shard: Shard) -> None:
    """The task was cancelled when its agent seemed dead: nothing of what the agent brings then is recorded."""
    one = shard.running("a", "ann.1")
    shard.cancel("a")
    shard.crash("ann.1")
    shard.claim("bob.2", orphans=[("tasks:x", "ann.1")])
    before = shard.dump()
    assert shard.settle("ann.1", complete(one)) == ["stale"]
    assert shard.settle("ann.1", dead(one)) == ["stale"]
    assert shard.dump() == before


def test_tasks_of_a_disconnected_agent_are_taken_over_without_waiting_for_the_lease(shard: Shard) -> None:
    shard.running("a", "ann.1")
    assert shard.claim("bob.2", orphans=[("tasks:x", "ann.1")]) == []
    assert shard.take("bob.2", orphans=[("tasks:x", "ann.1")], vanished=["ann.1"]).attempt == 2


def test_agent_crash_is_not_counted_against_a_task_that_is_waiting_to_run_in_isolation(shard: Shard) -> None:
    """As batches do after a death: the others wait, and are not to blame for the next one."""
    taken = before = shard.running("a", "ann.1")
    for turn, agent, deaths in (
        (None, "bob.2", 1),
        ("later", "cid.3", 1),
        ("later", "dan.4", 1),
        ("now", "eve.5", 2),
        (None, "fay.6", 2),
        ("over", "gus.7", 3),
    ):
        before = taken
        owner = shard.record("a")["agent"]
        if turn is not None:
            assert shard.run("task_try_alone", owner, "a", before.attempt, turn) == "ok"
        shard.crash(owner)
        taken = shard.take(agent, orphans=[("tasks:x", owner)])
        assert taken.deaths == deaths
    assert shard.run("task_try_alone", "dan.4", "a", before.attempt, "now") == "fenced"
    assert shard.record("a")["tried"] == "0"


def test_firing_timers_keeps_the_note_of_a_mass_outage(shard):
    shard.redis.hset(shard.key("sweep"), "held", since := str(shard.now()))
    shard.new("a", when="1")
    assert (shard.fire()[0], shard.redis.hget(shard.key("sweep"), "held")) == (1, since)
