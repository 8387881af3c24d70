"""Helpers that declare limits for the script tests and check the invariants of a shard with limits."""

from __future__ import annotations

from typing import Any

from streammesh.limits.limit import Limit, gates_word
from tests.lua.shard import Shard

LANES = ("", ":high", ":low")


def declare(shard: Shard, *limits: Limit, fair: bool = False, **capabilities: str) -> None:
    """Declare limits. Capabilities map to their limit names. By default, capability `x` has all the limits."""
    named = {one.name: one for one in limits}
    wanted = capabilities or {"x": " ".join(named)}
    said = [word for name, names in wanted.items() for word in (name, gates_word(name, names.split(), fair, named))]
    shard.run("limit_put", len(limits), *(word for one in limits for word in one.args()), *said)


def move_clock(shard: Shard, ms: int) -> None:
    """Advance the clock of a `movable` shard, and fire the timers that are due."""
    shard.redis.incrby(shard.key("clock"), ms)
    shard.fire()


def members(shard: Shard, word: str) -> list[str]:
    """Return the members of a set, or the task IDs in a wait queue."""
    key = shard.key(word)
    if word.startswith("slots:"):
        return sorted(shard.redis.smembers(key))
    return [one.split(" ")[2] for one in shard.redis.zrange(key, 0, -1)]


def flaws(shard: Shard, *capabilities: str) -> list[str]:
    """Return the violated invariants of a shard's slots and wait queues.

    Every running task holds its slots. Every queued task has a queue position or a stream entry. Other tasks have none.
    """
    wrong: list[str] = []
    held: dict[str, set[str]] = {}
    lined: set[str] = set()
    for capability in capabilities or ("x",):
        for lane in LANES:
            line = members(shard, f"wait:{capability}{lane}")
            lined |= set(line)
            keys = {one.split(" ")[0] for one in shard.redis.zrange(shard.key(f"wait:{capability}{lane}"), 0, -1)}
            turns = set(shard.redis.zrange(shard.key(f"turns:{capability}{lane}"), 0, -1))
            if keys != turns:
                wrong.append(f"keys {keys} wait for {capability}{lane}, and {turns} have turns")
    for key in shard.redis.scan_iter(shard.key("task:*"), count=10_000):
        id, record = key.removeprefix(shard.key("task:")), dict(shard.redis.hgetall(key))
        state = record.get("state")
        if (id in lined) != (state == "queued" and record.get("entry") == ""):
            wrong.append(f"{id} is {state} and {'in' if id in lined else 'not in'} line")
        strict = [one for one in record.get("slots", "").split() if is_strict(shard, one)]
        wanted = record.get("slots", "").split() if state == "running" or record.get("entry") else strict
        if "slots" in record and state not in ("running", "queued", "delayed"):
            wrong.append(f"{id} is {state} and holds {record['slots']!r}")
        if record.get("slots", "").split() != wanted:
            wrong.append(f"{id} is {state} and holds {record['slots']!r}")
        for bucket in wanted:
            held.setdefault(bucket, set()).add(id)
            if ":" in bucket:
                held.setdefault(bucket.partition(":")[0], set()).add(id)
    there = {
        key.removeprefix(shard.key("slots:")): set(shard.redis.smembers(key))
        for key in shard.redis.scan_iter(shard.key("slots:*"), count=10_000)
    }
    if there != held:
        wrong.append(f"slots are {there}, and records say {held}")
    return wrong


def is_strict(shard: Shard, bucket: str) -> bool:
    limit: Any = shard.redis.hget(shard.key(f"limit:{bucket.partition(':')[0]}"), "strict")
    return bool(limit == "1")
