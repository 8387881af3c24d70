"""Unique and debounced tasks: when the script enqueues them, and which keys it leaves."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.lua.shard import Claimed, New, Shard, complete, dead, fail, reject

HOUR = 3_600_000


def test_unique_key_allows_one_unfinished_task_at_a_time(shard: Shard) -> None:
    assert shard.deduplicate("a", "finished 0 keep q3") == "ok"
    assert shard.deduplicate("b", "finished 0 keep q3") == "unique a"
    assert shard.deduplicate("c", "finished 0 keep q4") == "ok"
    assert shard.deduplicate("d", "finished 0 keep q3", capability="y") == "ok"
    assert shard.state("b") == ""
    held = shard.claim()
    assert shard.deduplicate("b", "finished 0 keep q3") == "unique a"
    shard.settle("ann.1", fail(held[0]))
    assert shard.deduplicate("b", "finished 0 keep q3") == "unique a", "it waits for another attempt"
    shard.fire(ahead=10_000)
    shard.settle("ann.1", reject(shard.take()))
    assert shard.deduplicate("b", "finished 0 keep q3") == "ok"


def test_repeating_a_unique_enqueue_with_the_same_task_id_returns_duplicate(shard: Shard) -> None:
    """Its reply was lost."""
    assert shard.deduplicate("a", "finished 0 keep q3") == "ok"
    assert shard.deduplicate("a", "finished 0 keep q3") == "duplicate queued"
    assert shard.deduplicate("a", "finished 0 replace q3") == "duplicate queued"
    assert shard.deduplicate("a", "finished 0 keep q3", payload="[]") == "conflict queued"


def test_unique_until_started_frees_the_key_when_the_task_starts(shard: Shard) -> None:
    shard.deduplicate("a", "started 0 keep k")
    assert shard.deduplicate("b", "started 0 keep k") == "unique a"
    shard.take()
    assert shard.deduplicate("b", "started 0 keep k") == "ok"
    assert shard.deduplicate("c", "started 0 keep k") == "unique b"
    assert shard.deduplicate("c", "finished 0 keep k") == "unique b"


def test_unique_key_stays_reserved_after_success_but_is_freed_after_failure(shard: Shard) -> None:
    shard.deduplicate("a", f"finished {HOUR} keep k")
    shard.settle("ann.1", reject(shard.take()))
    assert shard.deduplicate("b", f"finished {HOUR} keep k") == "ok"
    shard.settle("ann.1", complete(shard.take()))
    assert shard.deduplicate("c", f"finished {HOUR} keep k") == "unique b"
    assert HOUR - 60_000 < shard.ttl("unique:x:k") <= HOUR
    assert shard.ttl("task:b") >= shard.ttl("unique:x:k") - 1000, "its result is there as long"


def test_unique_key_is_freed_if_the_task_record_is_deleted(shard: Shard) -> None:
    shard.deduplicate("a", "finished 0 keep k")
    shard.redis.delete(shard.key("task:a"))
    assert shard.deduplicate("b", "finished 0 keep k") == "ok"
    shard.redis.delete(shard.key("unique:x:k"))
    assert shard.deduplicate("c", "finished 0 keep k") == "ok"
    for claimed in shard.claim():
        shard.settle("ann.1", complete(claimed))
    assert shard.redis.exists(shard.key("unique:x:k")) == 0


def test_finishing_a_task_does_not_free_a_unique_key_that_a_newer_task_now_holds(shard: Shard) -> None:
    shard.deduplicate("a", "started 0 keep k")
    first = shard.take()
    shard.deduplicate("b", "started 0 keep k")
    shard.settle("ann.1", complete(first))
    assert shard.deduplicate("c", "started 0 keep k") == "unique b"


def test_unique_replace_cancels_the_existing_task(shard: Shard) -> None:
    shard.deduplicate("a", "finished 0 replace k")
    assert shard.deduplicate("b", "finished 0 replace k") == "ok"
    assert shard.state("a") == "cancelled"
    running = shard.take()
    assert running.id == "b"
    assert shard.deduplicate("c", "finished 0 replace k") == "replaced b ann.1"
    assert shard.renew(held=[running])[1] == ["b"], "its agent is asked to stop"
    assert shard.deduplicate("d", "finished 0 keep k") == "unique c"


def test_debounced_calls_merge_into_one_task_with_the_last_payload(shard: Shard) -> None:
    assert shard.deduplicate("a", "5000 0 0 k", "debounce", payload='{"n":1}') == "ok"
    first = shard.due()["a"]
    assert shard.deduplicate("b", "8000 0 0 k", "debounce", payload='{"n":2}') == "debounced a"
    assert first + 2900 < shard.due()["a"] < first + 60_000
    assert shard.deduplicate("a", "5000 0 0 k", "debounce", payload='{"n":1}') == "ok", "its reply was lost"
    shard.fire(ahead=60_000)
    assert shard.take().fields["payload"] == '{"n":2}'
    assert shard.deduplicate("c", "5000 0 0 k", "debounce", payload='{"n":3}') == "ok", "it has begun: another one"


def test_debounce_delay_is_capped_by_the_maximum_wait(shard: Shard) -> None:
    shard.deduplicate("a", "5000 6000 0 k", "debounce")
    begun = shard.due()["a"] - 5000
    shard.deduplicate("b", "5000 6000 0 k", "debounce")
    shard.deduplicate("c", "60000 6000 0 k", "debounce")
    assert shard.due()["a"] == begun + 6000


def test_debounce_does_not_postpone_a_retry(shard: Shard) -> None:
    shard.deduplicate("a", "1 0 0 k", "debounce")
    shard.fire(ahead=1000)
    shard.settle("ann.1", fail(shard.take(), wait=9000))
    assert shard.deduplicate("b", "5000 0 0 k", "debounce") == "ok"


def test_debounce_merges_list_fields_without_duplicates(shard: Shard) -> None:
    for id, docs in (("a", ["x"]), ("b", []), ("c", ["y", "]}"]), ("c", ["y", "]}"]), ("d", ["z"])):
        said = shard.deduplicate(
            id, "5000 0 1 k", "debounce", payload=json.dumps({"docs": docs}, separators=(",", ":"))
        )
        assert said == ("ok" if id == "a" else "debounced a")
    assert json.loads(shard.record("a")["payload"]) == {"docs": ["x", "y", "]}", "z"]}


def test_debounced_call_too_large_to_merge_flushes_the_pending_task_and_creates_a_new_task(shard: Shard) -> None:
    large = json.dumps({"docs": ["x" * 700_000]}, separators=(",", ":"))
    assert shard.deduplicate("a", "50000 0 1 k", "debounce", payload=large) == "ok"
    assert shard.deduplicate("b", "50000 0 1 k", "debounce", payload=large) == "ok"
    assert shard.deduplicate("c", "50000 0 1 k", "debounce", payload='{"docs":["y"]}') == "debounced b"
    shard.fire()
    assert shard.take().id == "a"
    assert shard.state("b") == "delayed"


def test_debounced_task_uses_the_newest_deadline(shard: Shard) -> None:
    shard.deduplicate("a", "5000 0 0 k", "debounce", extra={"deadline": "+6000"})
    assert shard.deduplicate("b", "5000 0 0 k", "debounce", extra={"deadline": "+4000"}).startswith("refused due")
    shard.deduplicate("c", "5000 0 0 k", "debounce", extra={"deadline": "+90000"})
    assert shard.due()["deadline a"] > shard.now() + 80_000
    shard.deduplicate("d", "5000 0 0 k", "debounce")
    assert list(shard.due()) == ["a"]


@pytest.mark.parametrize("verb", ["unique", "debounce"])
def test_deduplication_key_of_the_wrong_type_does_not_block_enqueue(shard: Shard, verb: str) -> None:
    shard.redis.rpush(shard.key(f"{verb}:x:k"), "mine")
    said = "finished 0 keep k" if verb == "unique" else "5000 0 0 k"
    assert shard.deduplicate("a", said, verb) == "ok"
    assert shard.enqueue(New("b")) == ["ok"]


def debounce(shard: Shard, id: str, **options: Any) -> str:
    """A call that is due a millisecond later."""
    return shard.deduplicate(id, "1 0 0 k", "debounce", payload=f'{{"call":"{id}"}}', **options)


def started(shard: Shard, ahead: int = 1000) -> list[Claimed]:
    shard.fire(ahead=ahead)
    return shard.claim()


def test_debounced_task_waits_until_the_previous_task_has_ended(shard: Shard) -> None:
    debounce(shard, "a")
    (first,) = started(shard)
    assert debounce(shard, "b") == "ok"
    assert started(shard) == []
    shard.settle("ann.1", fail(first, wait=9000))
    assert debounce(shard, "c") == "debounced b"
    assert debounce(shard, "a") == "ok", "a call that is sent again does not overwrite the newer payload"
    (retried,) = started(shard, 10_000)
    assert retried.id == "a"
    shard.settle("ann.1", complete(retried))
    (second,) = started(shard, 10)
    assert second.fields["payload"] == '{"call":"c"}'
    shard.settle("ann.1", complete(second))
    assert shard.ttl("debounce:x:k") == -2


def test_debounced_tasks_stay_in_order_if_a_task_between_them_is_cancelled(shard: Shard) -> None:
    debounce(shard, "a")
    (first,) = started(shard)
    debounce(shard, "b")
    shard.cancel("b")
    assert debounce(shard, "c") == "ok"
    assert started(shard) == []
    shard.settle("ann.1", dead(first))
    assert [one.id for one in started(shard, 10)] == ["c"]


def test_debounced_tasks_too_large_to_merge_run_in_enqueue_order(shard: Shard) -> None:
    large = json.dumps({"docs": ["x" * 700_000]}, separators=(",", ":"))
    for id in "abc":
        assert shard.deduplicate(id, "1 0 1 k", "debounce", payload=large) == "ok"
    shard.cancel("b")
    (first,) = started(shard)
    shard.settle("ann.1", complete(first))
    assert [first.id, *(one.id for one in started(shard, 10))] == ["a", "c"]


def test_debounced_task_stops_waiting_if_the_record_of_the_previous_task_is_deleted(shard: Shard) -> None:
    debounce(shard, "a")
    started(shard)
    debounce(shard, "b")
    assert started(shard) == []
    shard.redis.delete(shard.key("task:a"))
    assert [one.id for one in started(shard, 10_000)] == ["b"]


def test_debounced_task_waits_for_a_running_task_enqueued_by_an_older_streammesh_version(shard: Shard) -> None:
    first = shard.running("a")
    shard.redis.set(shard.key("debounce:x:k"), f"a {shard.now()}", px=60_000)
    debounce(shard, "b")
    assert started(shard) == []
    shard.settle("ann.1", complete(first))
    assert [one.id for one in started(shard, 10)] == ["b"]


def test_a_debounced_task_has_the_headers_and_options_of_the_last_call(shard: Shard) -> None:
    debounce(shard, "a", priority="low", extra={"header.user": "ada", "header.draft": "1", "key": "ada", "cost": "9"})
    debounce(shard, "b", priority="high", extra={"header.user": "bob", "key": "bob"})
    shard.fire(ahead=1000)
    fields = shard.take(streams=["tasks:x:high"]).fields
    assert [fields.get(name) for name in ("user", "key", "draft", "cost")] == ["bob", "bob", None, None]
