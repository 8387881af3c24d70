"""task_cancel, task_wait and task_progress: cancellation, result notification and progress reports."""

from __future__ import annotations

from typing import Any

import pytest

from tests.lua.shard import New, Shard, complete


def test_queued_task_is_cancelled_immediately(shard: Shard) -> None:
    shard.new("a", extra={"waiters": "cli"})
    assert shard.cancel("a", by="joe") == ["ok"]
    record = shard.record("a")
    assert (record["state"], record["error"]) == ("cancelled", "cancelled by joe")
    assert record["finished_at"]
    assert shard.ttl("task:a") > 0
    assert shard.entries() == {}
    assert shard.replies("cli") == [{"id": "a", "state": "cancelled", "value": "cancelled by joe"}]
    assert shard.claim() == []


def test_delayed_task_is_cancelled_immediately(shard: Shard) -> None:
    shard.new("a", when="1")
    assert shard.cancel("a") == ["ok"]
    assert shard.due() == {}
    assert shard.fire() == (0, "")
    assert shard.state("a") == "cancelled"


@pytest.mark.parametrize("where", [{"priority": "high"}, {"priority": "low"}, {"to": "ann.1"}])
def test_cancel_removes_a_task_from_a_priority_queue_or_an_agent_inbox(shard: Shard, where: dict[str, Any]) -> None:
    task = New("a", **where)
    shard.enqueue(task)
    assert shard.cancel("a") == ["ok"]
    assert shard.entries(task.stream) == {}


def test_cancelling_a_running_task_only_records_the_cancel_request(shard: Shard) -> None:
    one = shard.running("a")
    before = shard.record("a")
    assert shard.cancel("a", by="joe") == ["running ann.1"]
    assert shard.record("a") == before | {"cancel": "joe"}
    assert shard.cancel("a", by="joe") == ["running ann.1"]
    assert list(shard.pending()) == [one.entry]


def test_cancel_prevents_a_prefetched_task_from_starting(shard: Shard) -> None:
    entry = shard.new("a")
    shard.open()
    shard.read("ann.1")
    assert shard.cancel("a") == ["ok"]
    assert shard.pending() == {}
    assert shard.claim("ann.1", given=[("tasks:x", entry)]) == []
    assert shard.state("a") == "cancelled"


def test_cancel_does_not_change_finished_or_missing_tasks(shard: Shard) -> None:
    shard.settle("ann.1", complete(shard.running("a")))
    before = shard.dump()
    assert shard.cancel("a", "nobody") == ["closed succeeded", "missing"]
    assert shard.dump() == before


def test_second_cancel_changes_nothing(shard: Shard) -> None:
    shard.new("a", extra={"waiters": "cli"})
    shard.cancel("a")
    before = shard.dump()
    assert shard.cancel("a") == ["closed cancelled"]
    assert shard.dump() == before


def test_invalid_task_in_a_cancel_batch_does_not_affect_the_others(shard: Shard) -> None:
    shard.enqueue(New("a"), New("c"))
    shard.redis.set(shard.key("task:b"), "mine")
    assert shard.cancel("a", "b", "c") == ["ok", "missing", "ok"]
    shard.redis.delete(shard.key("task:b"))


def test_cancel_handles_a_batch_of_1000_tasks(shard: Shard) -> None:
    ids = [f"t{n}" for n in range(1000)]
    shard.enqueue(*(New(id) for id in ids))
    assert shard.cancel(*ids) == ["ok"] * 1000
    assert shard.entries() == {}


# -- wait


def test_every_waiter_receives_the_result(shard: Shard) -> None:
    one = shard.running("a")
    assert shard.wait("cli", "a") == [("running", "", "")]
    assert shard.wait("other", "a") == [("running", "", "")]
    assert shard.record("a")["waiters"] == "cli other"
    shard.settle("ann.1", complete(one, "7"))
    assert [reply["value"] for client in ("cli", "other") for reply in shard.replies(client)] == ["7", "7"]


def test_waiting_twice_registers_the_client_once(shard: Shard) -> None:
    shard.new("a")
    shard.wait("cli", "a")
    shard.wait("cli", "a")
    assert shard.record("a")["waiters"] == "cli"


def test_waiting_client_is_registered_even_if_its_name_is_a_substring_of_another_client_name(shard: Shard) -> None:
    shard.new("a", extra={"waiters": "client"})
    shard.wait("cli", "a")
    assert shard.record("a")["waiters"] == "client cli"


def test_wait_returns_the_result_of_a_finished_task_immediately(shard: Shard) -> None:
    shard.settle("ann.1", complete(shard.running("a"), "7"))
    before = shard.dump()
    assert shard.wait("cli", "a", "nobody") == [("succeeded", "7", ""), ("missing", "", "")]
    assert shard.dump() == before


def test_wait_treats_a_record_of_the_wrong_type_as_missing(shard: Shard) -> None:
    shard.redis.set(shard.key("task:a"), "mine")
    shard.new("b")
    assert [state for state, _, _ in shard.wait("cli", "a", "b")] == ["missing", "queued"]
    shard.redis.delete(shard.key("task:a"))


# -- progress


def test_only_the_agent_running_the_current_attempt_can_report_progress(shard: Shard) -> None:
    one = shard.running("a")
    assert shard.run("task_progress", "a", "ann.1", 1, "0.5") == "ok"
    assert shard.record("a")["progress"] == "0.5"
    before = shard.dump()
    assert shard.run("task_progress", "a", "bob.2", 1, "1") == "stale"
    assert shard.run("task_progress", "a", "ann.1", 2, "1") == "stale"
    assert shard.run("task_progress", "b", "ann.1", 1, "1") == "stale"
    assert shard.dump() == before
    shard.settle("ann.1", complete(one))
    assert shard.run("task_progress", "a", "ann.1", 1, "1") == "stale"
    assert shard.ttl("task:b") == -2
