"""Counts the work that agents could do now, for autoscalers. The counts are correct even with zero agents."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from streammesh.inspection.overview import CapabilityStatus, Overview
from streammesh.inspection.runs.run_listing import RunNumbers
from streammesh.limits.limit_store import LimitState
from streammesh.store.lenient_replies import whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: The maximum number of overdue timers, and of keys of per-key limits, that are read per shard.
LOOKED_AT = 1000


@dataclass(frozen=True, slots=True)
class RunnableWork:
    """Runnable `tasks` per capability and `runs` per workflow.

    Both include work in progress, so that an autoscaler does not remove busy agents. `wakeup` is true if no agent is
    alive and some work needs an agent to advance it.
    """

    tasks: Mapping[str, int] = field(default_factory=dict)
    runs: Mapping[str, int] = field(default_factory=dict)
    wakeup: bool = False


async def read_runnable_work(
    store: Store, keys: Keys, overview: Overview, runs: RunNumbers, limits: Sequence[LimitState]
) -> RunnableWork:
    """Read what is overdue and what per-key limits allow, and combine it with the other numbers of the mesh."""
    by_key = sorted({name for limit in limits if limit.each for name in limit.capabilities})
    views = (store.view("runnable", keys.prefix(shard), LOOKED_AT, *by_key) for shard in range(keys.shards))
    overdue, capacity = 0, Counter[str]()
    due = {"task": Counter[str](), "workflow": Counter[str]()}
    for count, work, allowed in await asyncio.gather(*views):
        overdue += count
        capacity.update(dict(zip(by_key, allowed, strict=True)))
        for kind, name in work:
            due[kind][name] += 1
    limits = await _with_pauses(store, keys, limits)
    # A schedule may name a capability that has never had a task.
    tasks = dict(due["task"])
    for status in overview.capabilities:
        ready = min(status.waiting, capacity.get(status.capability, status.waiting)) + due["task"][status.capability]
        tasks[status.capability] = status.running + _allowed(status, ready, limits)
    due["workflow"].update(runs.active)
    wakeup = not overview.agents and bool(overdue or overview.inboxes or any(runs.active.values()))
    return RunnableWork(tasks, due["workflow"], wakeup)


async def _with_pauses(store: Store, keys: Keys, limits: Sequence[LimitState]) -> list[LimitState]:
    """Return `limits`, with zero tokens for each shared limit that has no rate and that `Throttled` has paused."""
    names = [limit.name for limit in limits if limit.tokens is None and not limit.each]
    ttls = await store.commands([("PTTL", keys.rate(name)) for name in names])
    # The key outlives the pause by a second.
    paused = {name for name, ms in zip(names, ttls, strict=True) if whole(ms) > 1000}
    return [replace(limit, tokens=0) if limit.name in paused else limit for limit in limits]


def _allowed(capability: CapabilityStatus, ready: int, limits: Sequence[LimitState]) -> int:
    """Return how many of the `ready` tasks may start. More agents do not help if a pause or a limit blocks them."""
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
