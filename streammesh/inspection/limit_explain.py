"""Explains which limit holds a queued task back, who holds that limit, and how many tasks are ahead."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from streammesh.limits.limit_store import LimitState
from streammesh.store.lenient_replies import list_of, number, whole
from streammesh.store.store import Store
from streammesh.tasks.record import TaskRecord
from streammesh.text.commands import command_line
from streammesh.wire.keys import LANES, Keys
from streammesh.wire.times import duration, epoch_ms

#: How many holders of a limit are sampled to find the oldest.
SAMPLED_HOLDERS = 100
#: How many keys are included when counting the tasks ahead.
MAX_COUNTED_KEYS = 1000
#: How many keys of each wait queue `backlog_of` reads, and how many it returns.
BACKLOG_KEYS = 20


@dataclass(frozen=True, slots=True)
class Holder:
    """A task that holds a slot of a limit. It is running, or it keeps its turn while delayed, queued or dead.

    `since` is the Unix time in ms at which its last attempt started, or 0 if unknown.
    """

    id: str
    key: str
    state: str
    agent: str
    since: float


@dataclass(frozen=True, slots=True)
class KeyBacklog:
    """A key's waiting tasks. `blocked_by` is `concurrency`, `rate`, or empty if the limit has capacity."""

    key: str
    waiting: int
    blocked_by: str


async def backlog_of(store: Store, keys: Keys, limit: LimitState) -> list[KeyBacklog]:
    """Sample the keys with waiting tasks under the limit. Blocked keys and long backlogs come first."""
    if not limit.waiting:
        return []
    queues = [(capability, lane) for capability in limit.capabilities for lane in LANES]
    # Keys that a per-key limit blocks sort last.
    turns = await store.commands([("ZRANGE", keys.turns(*queue), -BACKLOG_KEYS, -1) for queue in queues])
    sampled = [(queue, key) for queue, reply in zip(queues, turns, strict=True) for key in list_of(reply)]
    counts = await store.commands([("ZLEXCOUNT", keys.wait(*queue), f"[{key} ", f"({key}!") for queue, key in sampled])
    waiting = Counter[str]()
    for (_, key), count in zip(sampled, counts, strict=True):
        waiting[key] += whole(count)
    buckets = [f"{limit.name}:{key}" if limit.each else limit.name for key in waiting]
    usage = await store.commands(
        [command for bucket in buckets for command in (("SCARD", keys.slots(bucket)), ("PTTL", keys.rate(bucket)))]
    )
    backlog = [
        KeyBacklog(key, count, _blocked_by(limit, whole(used), whole(ttl_ms)))
        for (key, count), used, ttl_ms in zip(waiting.items(), usage[::2], usage[1::2], strict=True)
    ]
    return sorted(backlog, key=lambda entry: (not entry.blocked_by, -entry.waiting, entry.key))[:BACKLOG_KEYS]


async def throttles_of(store: Store, keys: Keys, limit: LimitState, key: str | None, now: int) -> dict[str, float]:
    """Map each throttled key to the end of its throttle in ms. The key of a shared limit is ''.

    Without ``key``, a per-key limit is checked for a sample of the keys with waiting tasks.
    """
    if not limit.each:
        buckets = {"": limit.name}
    else:
        wanted = [key] if key else [entry.key for entry in await backlog_of(store, keys, limit)]
        buckets = {one: f"{limit.name}:{one}" for one in wanted}
    states = await store.commands([("GET", keys.bucket(bucket)) for bucket in buckets.values()])
    ends = {one: _bucket_state(stored)[0] for one, stored in zip(buckets, states, strict=True)}
    return {one: end for one, end in ends.items() if end > now}


def open_command(name: str, key: str) -> str:
    """Return the command that lifts a throttle. The keys '' and '-' need no option."""
    return command_line("limits open", name, options=[] if key in ("", "-") else ["--key", key])


def raise_command(name: str) -> str:
    """Return the two commands that can lift a limit of 0."""
    return f"{command_line('limits set --concurrency N', name)}, or {command_line('limits reset', name)}"


def _blocked_by(limit: LimitState, used: int, rate_ttl_ms: int) -> str:
    if limit.concurrency is not None and used >= limit.concurrency:
        return "concurrency"
    # The rate key expires one second after the bucket has refilled, or after a `Throttled` pause has ended.
    refill_s = (rate_ttl_ms - 1000) / 1000
    burst_s = (limit.burst - 1) * limit.rate[1] / limit.rate[0] if limit.rate else 0
    return "rate" if refill_s > burst_s else ""


async def explain_line(store: Store, keys: Keys, record: TaskRecord, now: int) -> str:
    """Explain a task that is in a limit's wait queue and has no stream entry yet."""
    key = record.fields.get("key") or "-"
    lane = record.fields.get("priority", "normal")
    gates = await store.look("HGET", keys.gated, record.capability)
    fair = str(gates).startswith("fair")
    waiting = list_of(await store.look("ZRANGE", keys.turns(record.capability, lane), 0, MAX_COUNTED_KEYS))
    line, place = keys.wait(record.capability, lane), record.fields.get("place", "")
    # Without fair scheduling, tasks start in arrival order across all keys.
    counted = [key] if fair else waiting
    found = await store.commands([("ZLEXCOUNT", line, f"[{other} ", f"({other} {place} ") for other in counted])
    before = sum(map(whole, found))
    ahead = f"{before} {'task' if before == 1 else 'tasks'} ahead of it"
    if fair:
        ahead += f" with key {key}" + (f", which takes turns with {len(waiting) - 1} others" if waiting[1:] else "")
    for name in str(gates or "").split()[1:]:
        reason = await _blocking_reason(store, keys, name, key, record, now)
        if reason:
            return f"it waits for limit {reason}, {ahead}"
    return f"its limits have capacity and it is waiting for its turn, {ahead}"


async def _blocking_reason(store: Store, keys: Keys, name: str, key: str, record: TaskRecord, now: int) -> str:
    """Describe why limit `name` blocks the task, or return an empty string if it does not."""
    concurrency, each, rate, per, burst = (
        list_of(await store.look("HMGET", keys.limit(name), "concurrency", "each", "rate", "per", "burst"))
        or [None] * 5
    )
    bucket = f"{name}:{key}" if each == "key" else name
    shown = f"{name} of key {key}" if each == "key" else name
    used = int(number(await store.look("SCARD", keys.slots(bucket))))
    if concurrency and used >= number(concurrency):
        return f"{shown}: {used} of {concurrency} in use{await _oldest(store, keys, bucket, now)}"
    interval_ms = 1000 * number(per) / number(rate) if number(rate) else 0.0
    capacity = number(burst, 1)
    full = number(await store.look("GET", keys.rate(bucket)))
    left = full + (min(number(record.fields.get("cost"), 1), capacity) - capacity) * interval_ms - now
    paused, tickets = _bucket_state(await store.look("GET", keys.bucket(bucket)))
    if paused > now:
        wait, lift = duration((paused - now) / 1000), open_command(name, key if each == "key" else "")
        return f"{shown} (throttled by a task), which allows the next start in {wait} (to lift the throttle: {lift})"
    if left <= 0:
        others = [task for task in tickets if task != record.id]
        return f"{shown}, where it takes turns with task {others[0]}" if others and record.id in tickets else ""
    what = f"{rate} in {number(per):g} s" if interval_ms else "throttled by a task"
    return f"{shown} ({what}), which allows the next start in {duration(left / 1000)}"


def _bucket_state(stored: object) -> tuple[float, list[str]]:
    """Return the end of a bucket's pause in ms and the tasks with a ticket. See lua/lib/buckets.lua for the format."""
    head, *tickets = str(stored or "").split("\n")
    return number(head.partition(" ")[0]), [line.rpartition(" ")[2] for line in tickets]


async def _oldest(store: Store, keys: Keys, bucket: str, now: int) -> str:
    """Describe the task that has held a slot the longest."""
    held = await holders_of(store, keys, list_of(await store.look("SRANDMEMBER", keys.slots(bucket), SAMPLED_HOLDERS)))
    if not held:
        return ""
    holder = held[0]
    if holder.state == "dead":
        # A workflow step cannot be retried as a task.
        is_step = await store.look("HGET", keys.task(holder.id), "run")
        retry = "" if is_step else f"{command_line('task retry', holder.id)}, or "
        return f" ({holder.id} is dead and blocks its key: {retry}{command_line('limits skip', *bucket.split(':', 1))})"
    since = f" for {duration(max(0.0, (now - holder.since) / 1000))}" if holder.since else ""
    if holder.state == "running":
        return f" (oldest {holder.id} on {holder.agent}{since})"
    return f" ({holder.id} is {holder.state}, and keeps its turn)"


async def holders_of(store: Store, keys: Keys, ids: Sequence[str]) -> list[Holder]:
    """Read the tasks `ids`, which hold slots of a limit, oldest holder first."""
    names = ("key", "state", "agent", "started_at")
    records = await store.commands([("HMGET", keys.task(id), *names) for id in ids])
    found = []
    for id, record in zip(ids, records, strict=True):
        if any(list_of(record)):
            key, state, agent, at = (str(value or "") for value in record)
            found.append(Holder(id, key or "-", state, agent, epoch_ms(at) or 0.0))
    return sorted(found, key=lambda holder: (holder.since, holder.id))
