"""`task_enqueue_many` gives a batch the same statuses and keys as its tasks get one at a time."""

from __future__ import annotations

import contextlib
import re
from random import Random
from typing import Any

import pytest

from streammesh.limits.limit import Limit
from streammesh.serialization.large_reference import LargeValue
from tests.lua.limit_helpers import declare
from tests.lua.shard import Shard
from tests.support.seeds import seeds
from tests.support.servers import Server

LARGE = LargeValue.of("ab" * 16, 2_000_000, "0" * 64, "redis")
PAYLOADS = ("{}", '{"text": "two  words ü"}', LARGE.text)
#: The arguments `when` and the pairs for every record.
OPTIONS = (
    *[("", 0)] * 3,
    *[("", 2, "header.user", "ada", "header.note", "two  words ü")] * 3,
    ("+5000", 1, "header.user", "ada"),
    ("", 1, "waiters", "c0ffee"),
    ("", 2, "waiters", "c0ffee", "header.user", "bob"),
    ("", 2, "key", "k", "header.user", "bob"),
)
STREAM = "tasks:x"
TROUBLES = ("none", "no stream", "wrong stream type", "full stream", "wrong record type", "limit")
#: Times, due times and entry IDs.
_CLOCK = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|(?<![\w.])\d{13,}(\.0|-\d+)?")


def prepare(shard: Shard, trouble: str) -> None:
    shard.run("value_put", LARGE.id, "redis", 0, "{}", 1)
    if trouble == "wrong stream type":
        shard.redis.set(shard.key(STREAM), "text")
    elif trouble != "no stream":
        shard.new("first")
    if trouble == "full stream":
        shard.raw(STREAM, f"{2**64 - 1}-{2**64 - 4}", id="almost-the-last")
    elif trouble == "wrong record type":
        shard.redis.set(shard.key("task:t1"), "text")
    elif trouble == "limit":
        declare(shard, Limit("few", concurrency=2))


def contents(shard: Shard) -> list[str]:
    """Return all keys and events without their times. Each record must point to the entry of its task."""
    keys = shard.dump()
    entries = dict(found[0]) if isinstance(found := keys.get(STREAM, [""])[0], list) else {}
    for word, (record, _) in keys.items():
        if word.startswith("task:") and isinstance(record, dict) and record.get("entry"):
            assert f"task:{entries[record['entry']]['id']}" == word
    rows = {
        word: (sorted(map(repr, value.items())) if isinstance(value, dict) else value, expires)
        for word, (value, expires) in keys.items()
    }
    # Tasks that are enqueued one at a time have different due times.
    rows["due"] = sorted(shard.redis.zrange(shard.key("due"), 0, -1)), False
    # Their enqueue times differ too, and the indexes sort by them.
    for word in ("started:~task:headers", "started:~task:expiry"):
        rows[word] = sorted(_CLOCK.sub("<time>", member) for member, _ in keys.get(word, [()])[0]), False
    return [_CLOCK.sub("<time>", repr(row)) for row in (*sorted(rows.items()), *shard.events())]


def outcome(server: Server, namespace: str, trouble: str, seed: int, *, together: bool) -> tuple[list[Any], list[str]]:
    random, statuses, count = Random(seed), [], 0
    with contextlib.closing(Shard(server.scratch, namespace)) as shard:
        try:
            prepare(shard, trouble)
            for options in (OPTIONS[0], *random.choices(OPTIONS, k=7)):
                tasks = []
                for _ in range(random.randrange(2, 7)):
                    # Some IDs repeat one of this batch or of an earlier batch.
                    number = random.randrange(max(0, count - 4), count) if count and random.random() < 0.12 else count
                    count += number == count
                    tasks.append((f"t{number}", random.choice(PAYLOADS)))
                for batch in [tasks] if together else [[task] for task in tasks]:
                    words = [word for task in batch for word in task]
                    statuses += shard.run("task_enqueue_many", "x", *options, *words, streams=[STREAM])
            return statuses, contents(shard)
        finally:
            server.clear()


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("seed", seeds(2, with_slow=12))
def test_batch_enqueue_has_the_same_effect_as_enqueueing_the_tasks_one_by_one(
    each_server: Server, namespace: str, trouble: str, seed: int
) -> None:
    together, singly = (outcome(each_server, namespace, trouble, seed, together=way) for way in (True, False))
    assert together == singly


def test_id_that_repeats_within_a_batch_is_enqueued_once(shard: Shard) -> None:
    shard.new("first")
    statuses = shard.run("task_enqueue_many", "x", "", 0, "a", "{}", "a", "{}", "a", "[]", streams=[STREAM])
    assert statuses == ["ok", "duplicate queued", "conflict queued"]
    assert shard.redis.xlen(shard.key(STREAM)) == 2
