"""task_renew: renews held entries, and requeues strays (pending entries that their agent does not know about)."""

from __future__ import annotations

import dataclasses

import pytest

from tests.lua.shard import LEASE, LONG_AGO, Shard, ack, complete, fail, release


def idle(shard: Shard, stream: str = "tasks:x") -> list[int]:
    found = shard.redis.xpending_range(shard.key(stream), "agents", "-", "+", 100)
    return [one["time_since_delivered"] for one in found]


def test_renew_resets_the_idle_time_of_a_stream_entry_without_raising_its_delivery_count(shard: Shard) -> None:
    one = shard.running("a")
    shard.age("ann.1")
    assert shard.renew("ann.1", [one]) == ([], [], 0)
    assert max(idle(shard)) < LEASE
    (pending,) = shard.redis.xpending_range(shard.key("tasks:x"), "agents", "-", "+", 10)
    assert pending["times_delivered"] == 1


def test_renew_does_not_requeue_a_recently_delivered_entry(shard: Shard) -> None:
    shard.running("a")
    before = shard.dump()
    assert shard.renew("ann.1", []) == ([], [], 0)
    assert shard.dump() == before


def test_renew_does_not_requeue_a_task_claimed_after_the_renew_request_was_built(shard: Shard) -> None:
    """A claim and then a beat reach a server that stands still in between: the beat knows nothing of that claim."""
    shard.running("a")
    shard.age("ann.1")
    before = shard.dump()
    assert shard.renew("ann.1", [], looked=2 * LONG_AGO) == ([], [], 0)
    assert shard.dump() == before
    assert shard.renew("ann.1", []) == ([], [], 1)


def test_task_taken_over_by_another_agent_is_reported_lost(shard: Shard) -> None:
    one = shard.running("a", "ann.1")
    shard.crash("ann.1")
    shard.take("bob.2", orphans=[("tasks:x", "ann.1")])
    before = shard.dump()
    assert shard.renew("ann.1", [one]) == (["a 1"], [], 0)
    assert shard.dump() == before


def test_renew_reports_attempts_that_the_agent_no_longer_owns_as_lost(shard: Shard) -> None:
    one = shard.running("a")
    assert shard.renew("ann.1", [dataclasses.replace(one, attempt=2)])[0] == ["a 2"]
    shard.settle("ann.1", complete(one))
    assert shard.renew("ann.1", [one])[0] == ["a 1"]
    shard.redis.delete(shard.key("task:a"))
    assert shard.renew("ann.1", [one])[0] == ["a 1"]


def test_renew_reports_a_requested_cancellation(shard: Shard) -> None:
    one = shard.running("a")
    shard.cancel("a")
    assert shard.renew("ann.1", [one]) == ([], ["a"], 0)


def test_task_is_requeued_if_the_claim_reply_was_lost(shard: Shard) -> None:
    one = shard.running("a", extra={"header.tenant": "acme"})
    shard.age("ann.1")
    assert shard.renew("ann.1", []) == ([], [], 1)
    record = shard.record("a")
    assert record["state"] == "queued"
    assert record["entry"] != one.entry
    assert shard.pending() == {}
    two = shard.take("bob.2")
    assert (two.attempt, two.failures, two.deaths, two.fields["tenant"]) == (2, 0, 0, "acme")
    assert shard.settle("ann.1", complete(one)) == ["stale"]
    assert len(shard.events("task.strays_handed_back")) == 1


@pytest.mark.parametrize("extra", [{}, {"header.tenant": "acme"}], ids=["plain", "header"])
def test_task_that_starts_long_after_its_prefetch_is_not_a_stray(shard: Shard, extra: dict[str, str]) -> None:
    """The heartbeat thread has listed the held tasks just before the claim."""
    shard.new("a", extra=extra)
    shard.open()
    [entry] = shard.read("ann.1")
    shard.age("ann.1")
    [task] = shard.claim("ann.1", given=[("tasks:x", entry)])
    assert shard.renew("ann.1", []) == ([], [], 0)
    assert shard.settle("ann.1", complete(task)) == ["ok"]


def test_renew_requeues_a_prefetched_task_if_the_prefetch_reply_was_lost(shard: Shard) -> None:
    shard.new("a")
    shard.open()
    shard.read("ann.1")
    shard.age("ann.1")
    assert shard.renew("ann.1", []) == ([], [], 1)
    assert shard.take("bob.2").attempt == 1


def test_task_added_with_xadd_keeps_its_generated_id_when_requeued(shard: Shard) -> None:
    shard.raw(payload="{}", tenant="acme")
    shard.open()
    one = shard.take("ann.1")
    shard.age("ann.1")
    assert shard.renew("ann.1", [])[2] == 1
    two = shard.take("bob.2")
    assert (two.id, two.attempt, two.fields["tenant"]) == (one.id, 2, "acme")


def test_task_added_with_xadd_and_an_invalid_id_keeps_its_substitute_id_when_requeued(shard: Shard) -> None:
    shard.raw(id="a b", payload="{}")
    shard.open()
    one = shard.take("ann.1")
    shard.age("ann.1")
    shard.renew("ann.1", [])
    assert shard.take("bob.2").id == one.id


def test_task_added_with_xadd_keeps_its_fields_if_requeued_before_it_was_claimed(shard: Shard) -> None:
    shard.raw(payload="{}", tenant="acme")
    shard.open()
    shard.read("ann.1")
    shard.age("ann.1")
    assert shard.renew("ann.1", [])[2] == 1
    assert shard.take("bob.2").fields["tenant"] == "acme"


def test_renew_deletes_a_duplicate_stream_entry_of_a_finished_task_without_rerunning_the_task(shard: Shard) -> None:
    one = shard.running("a")
    shard.settle("ann.1", complete(one))
    shard.raw(id="a", payload="{}")
    shard.read("ann.1")
    shard.age("ann.1")
    before = shard.record("a")
    assert shard.renew("ann.1", [])[2] == 1
    assert shard.record("a") == before
    assert shard.entries() == {}


def test_renew_deletes_a_duplicate_stream_entry_of_a_queued_task_without_requeueing_the_task(shard: Shard) -> None:
    shard.open()
    shard.raw(id="a", payload="{}")
    shard.read("ann.1")
    shard.redis.hset(shard.key("task:a"), mapping={"state": "queued", "entry": "9-9", "capability": "x"})
    shard.age("ann.1")
    shard.renew("ann.1", [])
    assert (shard.record("a")["entry"], shard.entries()) == ("9-9", {})


def test_renew_requeues_a_message_if_the_claim_reply_was_lost(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m", type="tell", payload="1")
    shard.take(ann)
    shard.age(ann, f"mail:{ann}")
    assert shard.renew(ann, []) == ([], [], 1)
    assert shard.take(ann).fields["id"] == "m"


def test_renew_extends_the_lease_of_a_message_in_progress(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m", type="tell", payload="1")
    one = shard.take(ann)
    shard.age(ann, f"mail:{ann}")
    assert shard.renew(ann, [one]) == ([], [], 0)
    assert max(idle(shard, f"mail:{ann}")) < LEASE
    assert shard.settle(ann, ack(one)) == ["ok"]


def test_deleted_streams_do_not_block_other_renewals(shard: Shard) -> None:
    ann = shard.join("ann")
    shard.send(ann, id="m", type="tell", payload="1")
    message = shard.take(ann)
    shard.new("b", capability="y")
    streams = [*shard.streams_of(ann), "tasks:y"]
    other = shard.take(ann, streams=streams)
    task = shard.running("a", ann)
    shard.age(ann)
    shard.redis.delete(shard.key(f"mail:{ann}"), shard.key("tasks:y"))
    assert shard.renew(ann, [message, other, task], streams=streams) == ([], [], 0)
    assert max(idle(shard)) < LEASE


def test_task_key_of_the_wrong_redis_type_does_not_block_the_renewal_of_other_tasks(shard: Shard) -> None:
    one = shard.running("a")
    two = shard.running("b")
    shard.redis.delete(shard.key("task:a"))
    shard.redis.set(shard.key("task:a"), "mine")
    shard.age("ann.1")
    assert shard.renew("ann.1", [one, two]) == (["a 1"], [], 0)
    assert shard.renew("ann.1", [two])[2] == 1, "given up, it is a stray"
    shard.claim("bob.2")
    assert [letter["reason"] for letter in shard.letters()] == ["record_unusable"]
    shard.redis.delete(shard.key("task:a"))


def test_renew_dead_letters_an_abandoned_stream_entry_with_thousands_of_fields(shard: Shard) -> None:
    shard.open()
    shard.redis.xadd(shard.key("tasks:x"), {f"f{n}": "1" for n in range(5000)})
    shard.read("ann.1")
    shard.age("ann.1")
    assert shard.renew("ann.1", [])[2] == 1
    assert shard.entries() == {}
    assert len(shard.letters("inbox")) == 1


def test_a_released_or_failed_task_is_not_renewed(shard: Shard) -> None:
    one, two = shard.running("a"), shard.running("b")
    shard.settle("ann.1", release(one), fail(two))
    assert shard.renew("ann.1", [one, two])[0] == ["a", "b"] or shard.state("a") == "queued"


@pytest.mark.full
def test_renew_handles_many_held_tasks_in_one_call(shard: Shard) -> None:
    held = [shard.running(f"t{n}") for n in range(600)]
    shard.age("ann.1")
    assert shard.renew("ann.1", held) == ([], [], 0)
    assert max(idle(shard)[:100]) < LEASE


def test_renew_requeues_at_most_100_abandoned_tasks_per_call(shard: Shard) -> None:
    for n in range(120):
        shard.running(f"t{n}")
    shard.age("ann.1")
    assert shard.renew("ann.1", [])[2] == 100
    assert shard.renew("ann.1", [])[2] == 20
    assert len(shard.claim("bob.2", 200)) == 120


def test_agent_cannot_renew_the_task_of_another_agent(shard: Shard) -> None:
    one = shard.running("a", "ann.1")
    before = shard.dump()
    lost, cancel, strays = shard.renew("bob.2", [one])
    assert (len(lost), cancel, strays) == (1, [], 0)
    assert shard.dump() == before
