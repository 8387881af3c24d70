"""Why a queued task of a capability with limits has not begun: the limit, who holds it, and its place in the line."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from streammesh.store.lenient_replies import list_of, number, whole
from streammesh.store.store import Store
from streammesh.tasks.record import TaskRecord
from streammesh.wire.keys import Keys
from streammesh.wire.times import duration

__all__ = ["Holder", "explain_line", "holders_of"]

#: Holders of a slot of which the oldest is named.
LOOKED_AT = 100
#: Keys whose tasks are counted.
MOST_KEYS = 1000


@dataclass(frozen=True, slots=True)
class Holder:
    """A task that has a slot of a limit: it runs, or keeps its turn while it is delayed, queued or dead. ``since`` is
    when its last attempt began, in ms, 0 where that is not known."""

    id: str
    key: str
    state: str
    agent: str
    since: float


async def explain_line(store: Store, keys: Keys, record: TaskRecord, now: int) -> str:
    """In words what the task waits for; it is in a line, and has no entry."""
    key = record.fields.get("key") or "-"
    lane = record.fields.get("priority", "normal")
    gates = await store.look("HGET", keys.gated, record.capability)
    fair = str(gates).startswith("fair")
    waiting = list_of(await store.look("ZRANGE", keys.turns(record.capability, lane), 0, MOST_KEYS))
    line, place = keys.wait(record.capability, lane), record.fields.get("place", "")
    # Without turns, tasks of all keys begin as they came.
    counted = [key] if fair else waiting
    found = await store.commands([("ZLEXCOUNT", line, f"[{one} ", f"({one} {place} ") for one in counted])
    before = sum(map(whole, found))
    ahead = f"{before} {'task' if before == 1 else 'tasks'} before it"
    if fair:
        ahead += f" with key {key}" + (f", which takes turns with {len(waiting) - 1} others" if waiting[1:] else "")
    for name in str(gates or "").split()[1:]:
        said = await _shut(store, keys, name, key, record, now)
        if said:
            return f"it waits for limit {said}, {ahead}"
    return f"its limits have room, and its turn comes, {ahead}"


async def _shut(store: Store, keys: Keys, name: str, key: str, record: TaskRecord, now: int) -> str:
    """The limit and why it lets this task not begin; '' where it does."""
    most, each, rate, per, burst = (
        list_of(await store.look("HMGET", keys.limit(name), "concurrency", "each", "rate", "per", "burst"))
        or [None] * 5
    )
    bucket = f"{name}:{key}" if each == "key" else name
    shown = f"{name} of key {key}" if each == "key" else name
    used = int(number(await store.look("SCARD", keys.slots(bucket))))
    if most and used >= number(most):
        return f"{shown}: {used} of {most} in use{await _oldest(store, keys, bucket, now)}"
    gap = 1000 * number(per) / number(rate) if number(rate) else 0.0
    size = number(burst, 1)
    full = number(await store.look("GET", keys.rate(bucket)))
    left = full + (min(number(record.fields.get("cost"), 1), size) - size) * gap - now
    paused, tickets = _bucket_state(await store.look("GET", keys.bucket(bucket)))
    if paused > now:
        return f"{shown} (closed by a task), which lets the next one begin in {duration((paused - now) / 1000)}"
    if left <= 0:
        others = [task for task in tickets if task != record.id]
        return f"{shown}, where it takes turns with task {others[0]}" if others and record.id in tickets else ""
    what = f"{rate} in {number(per):g} s" if gap else "closed by a task"
    return f"{shown} ({what}), which lets the next one begin in {duration(left / 1000)}"


def _bucket_state(stored: object) -> tuple[float, list[str]]:
    """The end of a bucket's pause in ms, and the tasks that have a ticket. lua/lib/buckets.lua has the format."""
    head, *tickets = str(stored or "").split("\n")
    return number(head.partition(" ")[0]), [line.rpartition(" ")[2] for line in tickets]


async def _oldest(store: Store, keys: Keys, bucket: str, now: int) -> str:
    """The task that has had a slot for longest, in brackets."""
    held = await holders_of(store, keys, list_of(await store.look("SRANDMEMBER", keys.slots(bucket), LOOKED_AT)))
    if not held:
        return ""
    one = held[0]
    if one.state == "dead":
        # A step is done again by a fork of its run.
        retry = "" if await store.look("HGET", keys.task(one.id), "run") else f"streammesh task retry {one.id}, or "
        return f" ({one.id} is dead, and holds up its key: {retry}streammesh limits skip {bucket.replace(':', ' ', 1)})"
    since = f" for {duration(max(0.0, (now - one.since) / 1000))}" if one.since else ""
    running = one.state == "running"
    return f" (oldest {one.id} on {one.agent}{since})" if running else f" ({one.id} is {one.state}, and keeps its turn)"


async def holders_of(store: Store, keys: Keys, ids: Sequence[str]) -> list[Holder]:
    """The tasks ``ids``, which have slots of a limit: first the one that has had its slot for longest."""
    asked = ("key", "state", "agent", "started_at")
    records = await store.commands([("HMGET", keys.task(id), *asked) for id in ids])
    found = []
    for id, record in zip(ids, records, strict=True):
        if any(list_of(record)):
            key, state, agent, at = (str(word or "") for word in record)
            found.append(Holder(id, key or "-", state, agent, _ms(at)))
    return sorted(found, key=lambda one: (one.since, one.id))


def _ms(at: str) -> float:
    try:
        return datetime.fromisoformat(at).timestamp() * 1000
    except ValueError:
        return 0.0
