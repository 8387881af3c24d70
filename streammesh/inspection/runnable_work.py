"""How much work agents could do now: the numbers that an autoscaler needs. They are also right with zero agents."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from streammesh.inspection.overview import CapabilityStatus, Overview
from streammesh.inspection.run_listing import RunNumbers
from streammesh.limits.limit_store import LimitState
from streammesh.store.lenient_replies import whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

__all__ = ["RunnableWork", "read_runnable_work"]

#: The most overdue timers, and keys of per-key limits, that one read looks at in each shard.
LOOKED_AT = 1000


@dataclass(frozen=True, slots=True)
class RunnableWork:
    """``tasks`` is by capability, ``runs`` by workflow. Both include work in progress, so that no busy agent is
    removed. ``wakeup`` is true if no agent is alive and there is work that only an agent can move on."""

    tasks: Mapping[str, int] = field(default_factory=dict)
    runs: Mapping[str, int] = field(default_factory=dict)
    wakeup: bool = False


async def read_runnable_work(
    store: Store, keys: Keys, seen: Overview, runs: RunNumbers, limits: Sequence[LimitState]
) -> RunnableWork:
    """Read what is overdue and what per-key limits allow, and combine it with the other numbers of the mesh."""
    by_key = sorted({name for limit in limits if limit.each for name in limit.capabilities})
    views = (store.view("runnable", keys.prefix(shard), LOOKED_AT, *by_key) for shard in range(keys.shards))
    overdue, rooms = 0, Counter[str]()
    due = {"task": Counter[str](), "workflow": Counter[str]()}
    for count, work, room in await asyncio.gather(*views):
        overdue += count
        rooms.update(dict(zip(by_key, room, strict=True)))
        for kind, name in work:
            due[kind][name] += 1
    limits = await _with_pauses(store, keys, limits)
    # A schedule may name a capability that has never had a task.
    tasks = dict(due["task"])
    for one in seen.capabilities:
        ready = min(one.waiting, rooms.get(one.capability, one.waiting)) + due["task"][one.capability]
        tasks[one.capability] = one.running + _allowed(one, ready, limits)
    due["workflow"].update(runs.active)
    wakeup = not seen.agents and bool(overdue or seen.inboxes or any(runs.active.values()))
    return RunnableWork(tasks, due["workflow"], wakeup)


async def _with_pauses(store: Store, keys: Keys, limits: Sequence[LimitState]) -> list[LimitState]:
    """``limits``, with zero tokens for a shared limit without a rate that `Throttled` has paused."""
    names = [one.name for one in limits if one.tokens is None and not one.each]
    lives = await store.commands([("PTTL", keys.rate(name)) for name in names])
    # The key outlives the pause by a second.
    paused = {name for name, ms in zip(names, lives, strict=True) if whole(ms) > 1000}
    return [replace(one, tokens=0) if one.name in paused else one for one in limits]


def _allowed(capability: CapabilityStatus, ready: int, limits: Sequence[LimitState]) -> int:
    """How many of ``ready`` tasks may start: more agents do not help with a pause or a limit."""
    if capability.paused:
        return 0
    for limit in limits:
        if capability.capability not in limit.capabilities:
            continue
        if limit.concurrency == 0:
            return 0
        if limit.concurrency is not None and not limit.each:
            ready = min(ready, limit.concurrency - len(limit.holders))
        if limit.tokens is not None:
            ready = min(ready, limit.tokens)
    return max(0, ready)
