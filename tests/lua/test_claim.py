"""task_claim: each entry either starts a new attempt on the claiming agent or is deleted."""

from __future__ import annotations

import pytest

from tests.lua.shard import LEASE, New, Shard, ack, complete, dead, fail, release


def test_claim_turns_a_new_entry_into_a_running_task(shard: Shard) -> None:
    entry = shard.new("a", payload='{"n":1}')
    before = shard.record("a")
    one = shard.take("ann.1")
    assert (one.stream, one.entry, one.id, one.attempt, one.failures, one.deaths) == ("tasks:x", entry, "a", 1, 0, 0)
    assert one.fields["payload"] == '{"n":1}'
    record = shard.record("a")
    started = record.pop("started_at")
    assert record == before | {"state": "running", "agent": "ann.1", "attempt": "1"}
    assert started >= before["enqueued_at"]
    assert shard.ttl("task:a") == -1
    assert shard.pending() == {entry: "ann.1"}
    assert list(shard.entries()) == [entry], "an entry stays until its task is settled"


def test_task_is_not_claimed_twice(shard: Shard) -> None:
    shard.running("a")
    assert shard.claim("ann.1") == []
    assert shard.claim("bob.2") == []


def test_claim_returns_at_most_count_tasks_and_takes_higher_priority_tasks_first(shard: Shard) -> None:
    shard.enqueue(*(New(f"low{n}") for n in range(3)), *(New(f"high{n}", priority="high") for n in range(3)))
    streams = ["inbox:ann.1", "tasks:x:high", "tasks:x"]
    assert [one.id for one in shard.claim(count=2, streams=streams)] == ["high0", "high1"]
    assert [one.id for one in shard.claim(count=2, streams=streams)] == ["high2", "low0"]
    assert [one.id for one in shard.claim(count=9, streams=streams)] == ["low1", "low2"]


def test_claim_and_settle_handle_1000_tasks_in_one_call(shard: Shard) -> None:
    shard.enqueue(*(New(f"t{n}") for n in range(1000)))
    items = shard.claim(count=1000)
    assert [one.id for one in items] == [f"t{n}" for n in range(1000)]
    assert shard.settle("ann.1", *(complete(one) for one in items)) == ["ok"] * 1000
    assert shard.entries() == {} == shard.pending()


def test_claim_recreates_a_missing_consumer_group_and_emits_an_event(shard: Shard) -> None:
    shard.raw(payload="{}")
    assert shard.claim() == []
    assert {event["stream"] for event in shard.events("stream.group_recreated")} == {
        shard.key("tasks:x"),
        shard.key("inbox:ann.1"),
        shard.key("mail:ann.1"),
    }
    assert shard.take().fields["payload"] == "{}"


def test_claim_recreates_and_registers_a_deleted_stream(shard: Shard) -> None:
    """After FLUSHALL: what lists the streams must come back with them, else nobody looks into them."""
    shard.claim("ann.1")
    assert shard.redis.smembers(shard.key("caps")) == {"x"}
    assert shard.redis.zrange(shard.key("inboxes"), 0, -1) == ["ann.1"]


def test_claim_starts_a_task_that_the_agent_prefetched(shard: Shard) -> None:
    entry = shard.new("a")
    shard.open()
    assert shard.read() == [entry]
    assert shard.state("a") == "queued"
    one = shard.take(given=[("tasks:x", entry)])
    assert (one.id, one.attempt) == ("a", 1)
    assert shard.state("a") == "running"


def test_claim_ignores_prefetched_entries_that_another_agent_owns(shard: Shard) -> None:
    entry = shard.new("a")
    shard.open()
    shard.read("bob.2")
    before = shard.dump()
    assert shard.claim("ann.1", given=[("tasks:x", entry)]) == []
    assert shard.dump() == before


def test_claim_ignores_prefetched_entries_that_are_already_settled_or_cancelled(shard: Shard) -> None:
    entry = shard.new("a")
    shard.open()
    shard.read()
    assert shard.cancel("a") == ["ok"]
    before = shard.dump()
    assert shard.claim(given=[("tasks:x", entry)]) == []
    assert shard.dump() == before


def test_claim_succeeds_if_the_task_stream_is_deleted_after_its_entries_were_read(shard: Shard) -> None:
    entry = shard.new("a")
    shard.open()
    shard.read()
    shard.redis.delete(shard.key("tasks:x"))
    assert shard.claim(given=[("tasks:x", entry)]) == []
    assert "stream.group_recreated" in {event["type"] for event in shard.events()}


def test_claim_repeated_after_a_lost_reply_does_not_delete_the_stream_entry(shard: Shard) -> None:
    """The same call again meets the task that it has started itself: the entry must stay."""
    entry = shard.new("a")
    shard.open()
    shard.read()
    shard.claim(given=[("tasks:x", entry)])  # its reply is lost
    assert shard.claim(given=[("tasks:x", entry)]) == []
    assert shard.pending() == {entry: "ann.1"}
    assert shard.skipped == 0
    shard.age("ann.1")
    assert shard.renew()[2] == 1
    again = shard.take("bob.2")
    assert (again.id, again.attempt) == ("a", 2)


def test_running_task_stays_with_its_agent_after_the_consumer_group_is_recreated(shard: Shard) -> None:
    """A group that was deleted and made anew hands out everything once more."""
    one = shard.running("a", "ann.1")
    shard.redis.xgroup_destroy(shard.key("tasks:x"), "agents")
    assert shard.claim("bob.2") == []
    assert shard.claim("bob.2") == []
    assert list(shard.entries()) == [one.entry]
    shard.renew("ann.1", [one])
    assert shard.pending() == {one.entry: "ann.1"}
    assert shard.settle("ann.1", complete(one)) == ["ok"]
    assert shard.entries() == {}


def test_task_runs_again_if_its_agent_dies_after_the_consumer_group_is_recreated(shard: Shard) -> None:
    shard.running("a", "ann.1")
    shard.redis.xgroup_destroy(shard.key("tasks:x"), "agents")
    shard.claim("bob.2")
    shard.claim("bob.2")
    shard.age("bob.2")
    assert shard.renew("bob.2")[2] == 1
    assert shard.take("bob.2").attempt == 2


# -- what nobody wants


def test_claim_deletes_a_duplicate_entry_for_the_same_task_id(shard: Shard) -> None:
    shard.new("a")
    shard.raw(id="a", payload='{"other":1}')
    assert [one.fields["payload"] for one in shard.claim()] == ["{}"]
    assert shard.skipped == 1
    assert len(shard.entries()) == 1


def test_claim_deletes_the_entry_of_a_finished_task(shard: Shard) -> None:
    shard.settle("ann.1", complete(shard.running("a")))
    before = shard.record("a")
    shard.raw(id="a", payload="{}")
    assert shard.claim() == []
    assert shard.skipped == 1
    assert shard.entries() == {}
    assert shard.record("a") == before


def test_claim_deletes_the_entry_of_a_delayed_task(shard: Shard) -> None:
    shard.new("a", when="+5000")
    shard.open()
    shard.raw(id="a", payload="{}")
    assert shard.claim() == []
    assert (shard.state("a"), shard.entries()) == ("delayed", {})


def test_a_task_past_its_deadline_expires(shard: Shard) -> None:
    shard.new("a", extra={"deadline": str(shard.now()), "waiters": "cli"})
    assert shard.claim() == []
    record = shard.record("a")
    assert record["state"] == "expired"
    assert record["finished_at"]
    assert "attempt" not in record
    assert shard.ttl("task:a") > 0
    assert shard.entries() == {} == shard.pending()
    assert [reply["state"] for reply in shard.replies("cli")] == ["expired"]


def test_a_task_before_its_deadline_runs(shard: Shard) -> None:
    shard.new("a", extra={"deadline": "+60000"})
    one = shard.take()
    assert int(one.fields["deadline"]) > shard.now()


def test_expired_task_in_a_claim_does_not_affect_the_others(shard: Shard) -> None:
    shard.enqueue(New("a"), New("b", extra={"deadline": "1"}), New("c"))
    assert [one.id for one in shard.claim()] == ["a", "c"]
    assert (shard.skipped, len(shard.entries())) == (1, 2)


# -- raw entries


def test_raw_xadd_becomes_a_task_with_an_id_derived_from_stream_and_entry(shard: Shard) -> None:
    entry = shard.raw(payload='{"text":"hi"}')
    shard.open()
    one = shard.take()
    assert one.id == f"{shard.raw_word('tasks:x')}~{entry}"
    record = shard.record(one.id)
    assert record.pop("enqueued_at")
    assert record.pop("started_at")
    assert record == {
        "state": "running",
        "capability": "x",
        "payload": '{"text":"hi"}',
        "entry": entry,
        "agent": "ann.1",
        "attempt": "1",
    }


def test_raw_xadd_without_payload_gets_an_empty_payload(shard: Shard) -> None:
    shard.raw(hello="world")
    shard.open()
    assert shard.record(shard.take().id)["payload"] == "{}"


def test_raw_xadd_can_set_the_task_id_and_deadline(shard: Shard) -> None:
    shard.raw(id="mine", payload="{}", deadline="99999999999999")
    shard.open()
    assert shard.take().id == "mine"
    assert shard.record("mine")["deadline"] == "99999999999999"


@pytest.mark.parametrize("bad", ["", "a b", "{a}", "a" * 129, "ä", "order~t6f3qk/x.0", "a/work", "r1f2e~1-0"])
def test_invalid_task_id_in_a_raw_xadd_is_replaced_by_a_generated_id_and_kept_as_a_field(
    shard: Shard, bad: str
) -> None:
    entry = shard.raw(id=bad, payload="{}")
    shard.open()
    one = shard.take()
    assert one.id == f"{shard.raw_word('tasks:x')}~{entry}"
    assert one.fields["id"] == bad


def test_equal_entry_ids_in_two_priority_streams_create_two_tasks(shard: Shard) -> None:
    shard.raw("tasks:x", "5-0", payload="1")
    shard.raw("tasks:x:high", "5-0", payload="2")
    streams = ["inbox:ann.1", "tasks:x:high", "tasks:x"]
    shard.claim(streams=streams)
    items = shard.claim(streams=streams)
    assert sorted(one.fields["payload"] for one in items) == ["1", "2"]
    assert len({one.id for one in items}) == 2


def test_unknown_fields_of_a_raw_xadd_survive_a_retry(shard: Shard) -> None:
    shard.raw(payload="{}", tenant="acme", correlation="c-1")
    shard.open()
    one = shard.take()
    shard.settle("ann.1", fail(one))
    shard.fire(ahead=LEASE)
    fields = shard.take().fields
    assert (fields["tenant"], fields["correlation"]) == ("acme", "c-1")


def test_raw_xadd_with_thousands_of_fields_does_not_block_other_tasks(shard: Shard) -> None:
    shard.open()
    shard.redis.xadd(shard.key("tasks:x"), {f"f{n}": "1" for n in range(5000)})
    shard.new("a")
    items = shard.claim()
    assert "a" in [one.id for one in items]
    assert shard.read("bob.2") == []


def test_task_with_a_record_of_the_wrong_type_is_dead_lettered_on_claim(shard: Shard) -> None:
    shard.redis.set(shard.key("task:a"), "mine")
    shard.raw(id="a", payload='{"n":1}')
    shard.new("b")
    shard.open()
    assert [one.id for one in shard.claim()] == ["b"] or [one.id for one in shard.claim()] == ["b"]
    (letter,) = shard.letters()
    assert (letter["id"], letter["reason"], letter["payload"]) == ("a", "record_unusable", '{"n":1}')
    assert shard.redis.get(shard.key("task:a")) == "mine"
    assert len(shard.entries()) == 1
    shard.redis.delete(shard.key("task:a"))


def test_stream_of_the_wrong_type_does_not_block_claims_from_other_streams(shard: Shard) -> None:
    shard.redis.set(shard.key("tasks:y"), "mine")
    shard.new("a")
    shard.open()
    items = shard.claim(streams=["inbox:ann.1", "tasks:x", "tasks:y"])
    assert [one.id for one in items] == ["a"]
    shard.redis.delete(shard.key("tasks:y"))


# -- the inbox


def test_claiming_an_agent_message_creates_no_task_record(shard: Shard) -> None:
    ann = shard.join("ann")
    assert shard.send(ann, id="m1", type="hello", payload="1") == "ok"
    one = shard.take(ann)
    assert (one.stream, one.id, one.attempt, one.fields["type"]) == (f"mail:{ann}", "", 0, "hello")
    assert shard.record("m1") == {}
    assert shard.settle(ann, ack(one)) == ["ok"]
    assert shard.entries(f"mail:{ann}") == {}


def test_mailbox_entry_without_a_type_field_is_claimed_as_a_message_and_not_as_a_task(shard: Shard) -> None:
    ann = shard.join("ann")
    assert shard.claim(ann) == [], "makes the groups"
    shard.raw(f"mail:{ann}", payload="1")
    one = shard.take(ann)
    assert (one.id, one.fields) == ("", {"payload": "1"})
    assert shard.settle(ann, ack(one)) == ["ok"]


def test_task_inbox_entry_with_a_type_field_is_claimed_as_a_message_and_not_as_a_task(shard: Shard) -> None:
    assert shard.claim("ann.1") == [], "makes the groups"
    shard.raw("inbox:ann.1", type="hello", payload="1")
    one = shard.take("ann.1")
    assert (one.id, one.fields["type"]) == ("", "hello")


def test_addressed_task_is_delivered_with_its_capability_name_only_to_the_target_agent(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    assert shard.claim("bob.2") == []
    one = shard.take("ann.1")
    assert (one.id, one.fields["capability"], shard.record("a")["to"]) == ("a", "x", "ann.1")


def test_equal_entry_ids_in_two_inboxes_create_two_tasks(shard: Shard) -> None:
    for agent in ("ann.1", "bob.2"):
        shard.raw(f"inbox:{agent}", "5-0", payload="{}", capability="x")
        shard.open(agent)
    assert shard.take("ann.1").id != shard.take("bob.2").id


# -- settled before


def test_task_is_claimable_again_after_release_but_not_after_dead_lettering(shard: Shard) -> None:
    one = shard.running("a")
    shard.settle("ann.1", release(one))
    two = shard.take("bob.2")
    assert two.entry != one.entry
    shard.settle("bob.2", dead(two))
    assert shard.claim("bob.2") == []
