"""task_enqueue: writes a record plus a stream entry or a due time. An existing ID changes nothing."""

from __future__ import annotations

import pytest

from tests.lua.shard import New, Shard, complete


def test_enqueue_writes_a_record_and_a_stream_entry(shard: Shard) -> None:
    assert shard.enqueue(New("a", '{"n":1}')) == ["ok"]
    ((entry, fields),) = shard.entries().items()
    at = fields.pop("at")
    assert fields == {"id": "a", "payload": '{"n":1}', "attempt": "1"}
    assert shard.record("a") == {
        "state": "queued",
        "capability": "x",
        "payload": '{"n":1}',
        "enqueued_at": at,
        "entry": entry,
    }
    assert shard.redis.smembers(shard.key("caps")) == {"x"}


def test_task_enqueued_before_the_first_agent_is_delivered(shard: Shard) -> None:
    """A task that was enqueued before the first agent came is not lost."""
    entry = shard.new("a")
    assert shard.read("ann.1") == [entry]


def test_enqueue_writes_stream_entry_fields_in_a_fixed_order(shard: Shard) -> None:
    shard.new("a", extra={"deadline": "99999999999999", "correlation": "c", "header.tenant": "acme"})
    ((_, fields),) = shard.entries().items()
    assert list(fields) == ["id", "payload", "attempt", "at", "deadline", "correlation", "tenant"]


def test_priority_and_waiting_clients_are_stored_in_the_task_record_but_not_the_stream_entry(shard: Shard) -> None:
    shard.new("a", priority="high", extra={"waiters": "cli", "header.tenant": "acme"})
    record = shard.record("a")
    assert (record["priority"], record["waiters"], record["header.tenant"]) == ("high", "cli", "acme")
    ((_, fields),) = shard.entries("tasks:x:high").items()
    assert not {"priority", "waiters"} & set(fields)


def test_enqueue_with_an_existing_id_changes_nothing(shard: Shard) -> None:
    shard.new("a", payload="1")
    before = shard.dump()
    assert shard.enqueue(New("a", "1")) == ["duplicate queued"]
    assert shard.enqueue(New("a", "2")) == ["conflict queued"]
    assert shard.enqueue(New("a", "1", when="+5")) == ["duplicate queued"]
    assert shard.enqueue(New("a", "1", capability="y")) == ["conflict other x"]
    after = shard.dump()
    assert after == before


def test_duplicate_id_is_detected_in_every_state(shard: Shard) -> None:
    one = shard.running("a")
    assert shard.enqueue(New("a")) == ["duplicate running"]
    shard.settle("ann.1", complete(one))
    assert shard.enqueue(New("a")) == ["duplicate succeeded"]
    shard.new("b", when="+5000")
    assert shard.enqueue(New("b")) == ["duplicate delayed"]


def test_duplicate_id_within_a_batch_creates_one_task(shard: Shard) -> None:
    assert shard.enqueue(New("a", "1"), New("a", "1"), New("a", "2")) == ["ok", "duplicate queued", "conflict queued"]
    assert len(shard.entries()) == 1


def test_id_is_reusable_after_its_record_expires(shard: Shard) -> None:
    shard.settle("ann.1", complete(shard.running("a")))
    shard.redis.pexpire(shard.key("task:a"), 1)
    while shard.record("a"):
        pass
    assert shard.enqueue(New("a", "other")) == ["ok"]


def test_delayed_task_gets_a_record_and_a_timer_but_no_stream_entry(shard: Shard) -> None:
    assert shard.enqueue(New("a", when="+5000")) == ["ok"]
    record = shard.record("a")
    assert record["state"] == "delayed"
    assert "entry" not in record
    assert shard.due() == {"a": int(record["due"])}
    assert 4000 < int(record["due"]) - shard.now() <= 5000
    assert shard.redis.exists(shard.key("tasks:x")) == 0
    assert shard.redis.smembers(shard.key("caps")) == {"x"}


def test_absolute_due_time_is_stored_unchanged(shard: Shard) -> None:
    shard.new("a", when="99999999999999")
    assert shard.due() == {"a": 99999999999999}


def test_relative_deadline_is_resolved_with_the_server_clock(shard: Shard) -> None:
    shard.new("a", extra={"deadline": "+5000"})
    deadline = int(shard.record("a")["deadline"])
    assert 4000 < deadline - shard.now() <= 5000
    ((_, fields),) = shard.entries().items()
    assert fields["deadline"] == str(deadline)


def test_task_addressed_to_an_agent_goes_to_its_inbox_instead_of_the_shared_queue(shard: Shard) -> None:
    shard.new("a", to="ann.1")
    ((_, fields),) = shard.entries("inbox:ann.1").items()
    assert fields["capability"] == "x"
    assert "to" not in fields
    assert shard.redis.zrange(shard.key("inboxes"), 0, -1) == ["ann.1"], "a sweep will look into it"
    assert shard.redis.exists(shard.key("tasks:x")) == 0


def test_enqueue_spreads_1000_tasks_over_priority_streams(shard: Shard) -> None:
    lanes = ["", "high", "low"]
    tasks = [New(f"t{n}", priority=lanes[n % 3]) for n in range(1000)]
    assert shard.enqueue(*tasks) == ["ok"] * 1000
    assert [len(shard.entries(stream)) for stream in ("tasks:x", "tasks:x:high", "tasks:x:low")] == [334, 333, 333]
    assert shard.enqueue(*tasks) == ["duplicate queued"] * 1000


def test_record_of_the_wrong_type_does_not_affect_the_rest_of_the_batch(shard: Shard) -> None:
    shard.redis.set(shard.key("task:b"), "mine")
    assert shard.enqueue(New("a"), New("b"), New("c")) == ["ok", "conflict unusable", "ok"]
    assert len(shard.entries()) == 2
    assert shard.redis.get(shard.key("task:b")) == "mine"
    shard.redis.delete(shard.key("task:b"))


def test_queue_key_of_the_wrong_redis_type_does_not_block_enqueues_to_other_queues(shard: Shard) -> None:
    shard.redis.set(shard.key("tasks:y"), "mine")
    assert shard.enqueue(New("b", capability="y")) == [f"unusable {shard.key('tasks:y')}"]
    assert set(shard.dump()) == {"tasks:y"}
    assert shard.enqueue(New("a"), New("b", capability="y"), New("c"))[::2] == ["ok", "ok"]
    assert shard.record("b") == {}
    shard.redis.delete(shard.key("tasks:y"))


@pytest.mark.parametrize("payload", ["{}", '{"big":9007199254740993,"empty":[]}', '{"text":"ä \\u0000 \x00 \n"}'])
def test_payload_is_stored_byte_for_byte(shard: Shard, payload: str) -> None:
    shard.new("a", payload=payload)
    assert shard.take().fields["payload"] == payload == shard.record("a")["payload"]


@pytest.mark.parametrize("words", ["-5", "+5000 -2208988800000", "-1 +5000"])
def test_task_with_a_deadline_before_1970_expires(shard: Shard, words: str) -> None:
    shard.new("a", extra={"deadline": words})
    assert shard.record("a")["deadline"] == "0"
    assert shard.claim() == []
    assert shard.state("a") == "expired"
