"""A replayed task keeps its options and respects its unique key, even after its record has expired."""

from __future__ import annotations

import pytest

from streammesh.limits.limit import Limit
from tests.lua.limit_helpers import declare
from tests.lua.shard import Shard, complete, dead

UNIQUE = "finished 0 keep k"


def dead_letter(shard: Shard, id: str, unique: str = UNIQUE, expired: bool = False) -> str:
    assert shard.deduplicate(id, unique) == "ok"
    shard.settle("ann.1", dead(shard.take()))
    letter = shard.record(id)["letter"]
    if expired:
        shard.redis.delete(shard.key(f"task:{id}"))
    return letter


@pytest.mark.parametrize("expired", [False, True])
def test_dead_letters_of_one_unique_key_are_replayed_one_at_a_time(shard: Shard, expired: bool) -> None:
    first, second = (dead_letter(shard, id, expired=expired) for id in "ab")
    assert shard.replay(first) == "ok a"
    before = shard.dump()
    assert shard.replay(second) == "unique a"
    assert shard.dump() == before
    assert shard.act("replay", f"x {second} b") == "unique a"
    assert shard.deduplicate("c", UNIQUE) == "unique a"
    shard.settle("ann.1", complete(shard.take()))
    assert shard.replay(second) == "ok b"


def test_replay_takes_the_key_of_a_task_that_is_being_cancelled(shard: Shard) -> None:
    letter = dead_letter(shard, "a")
    shard.deduplicate("b", UNIQUE)
    shard.take()
    shard.cancel("b")
    assert shard.replay(letter) == "ok a"
    assert shard.deduplicate("c", UNIQUE) == "unique a"


def test_only_the_succeeded_task_can_run_again_within_its_period(shard: Shard) -> None:
    hourly = "finished 3600000 keep k"
    letter = dead_letter(shard, "a", hourly)
    shard.deduplicate("b", hourly)
    shard.settle("ann.1", complete(shard.take()))
    assert shard.replay(letter) == "unique b"
    assert shard.retry("b") == "ok b"
    shard.settle("ann.1", complete(shard.take()))
    assert shard.deduplicate("c", hourly) == "unique b"


def test_dead_task_that_blocks_the_holder_of_its_unique_key_can_be_retried(shard: Shard) -> None:
    declare(shard, Limit.make("chat", each="key", strict=True, on_dead="stop"))
    dead_letter(shard, "a")
    shard.deduplicate("b", UNIQUE)
    assert shard.retry("a") == "ok a"
    shard.settle("ann.1", complete(shard.take()))
    assert shard.deduplicate("c", UNIQUE) == "unique b"


def test_replay_without_a_record_keeps_the_key_cost_and_priority(shard: Shard) -> None:
    shard.new("a", priority="high", extra={"key": "acme", "cost": "7"})
    shard.settle("ann.1", dead(shard.take(streams=["tasks:x:high"])))
    shard.redis.delete(shard.key("task:a"))
    assert shard.replay(next(iter(shard.entries("dead:x")))) == "ok a"
    claim = shard.take(streams=["tasks:x:high"])
    assert (claim.fields["key"], claim.fields["cost"]) == ("acme", "7")
    assert shard.record("a").items() >= {"key": "acme", "cost": "7", "priority": "high"}.items()
