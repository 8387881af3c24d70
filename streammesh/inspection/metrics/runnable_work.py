"""Counts the work that agents could do now, for autoscalers and alerts. It needs no live agent."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from streammesh.inspection.overview import MeshOverview, Overview
from streammesh.inspection.runs.run_listing import RunListing, RunNumbers
from streammesh.limits.limit_store import LimitState
from streammesh.registry.agent_info import queues_of
from streammesh.store.lenient_replies import whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.name_patterns import NamePatterns

#: The maximum number of overdue timers, and of keys of per-key limits, that are read per shard.
LOOKED_AT = 1000
#: The maximum number of capabilities, and of workflow versions, that are read. One script call reads them all.
MAX_TYPES = 5000
#: An agent executes 256 runs at a time, and 32 tasks by default.
RUNS_PER_SLOT = 8


@dataclass(frozen=True, slots=True)
class RunnableWork:
    """Runnable `tasks` per capability and `runs` per workflow. Both include work in progress.

    `wakeup` is true if no agent is alive and some work needs an agent to advance it. With `any_pool`, some of that work
    is not counted under a name. Ages are in seconds.
    """

    tasks: Mapping[str, int] = field(default_factory=dict)
    runs: Mapping[str, int] = field(default_factory=dict)
    wakeup: bool = False
    any_pool: bool = False
    timer_age: float = 0.0
    #: By workflow: the age of the oldest queued run, and the queued or claimed runs whose version has no live agent.
    run_ages: Mapping[str, float] = field(default_factory=dict)
    unserved_runs: Mapping[str, int] = field(default_factory=dict)
    #: By topic and subscription: the age of the oldest unread message, or 0.
    topic_ages: Mapping[tuple[str, str], float] = field(default_factory=dict)
    #: The agent, the queued and claimed tasks, and the age in ms of the oldest queued task, for each inbox in use.
    inboxes: Sequence[tuple[str, int, int]] = ()
    #: The capabilities of each limit, and how many more of their tasks it allows in all.
    headroom: Sequence[tuple[Sequence[str], int]] = ()

    def of_pool(self, pool: NamePatterns, overview: Overview) -> int:
        """Return how many slots a worker pool could use now."""
        names = pool.select({*self.tasks, *self.runs})
        running = Counter({each.capability: each.running for each in overview.capabilities if each.capability in names})
        ready = Counter({name: self.tasks.get(name, 0) - running[name] for name in names})
        for capabilities, allowed in self.headroom:
            used = 0
            for name in capabilities:
                ready[name] = min(ready[name], allowed - used)
                used += ready[name]
        busy = {agent.id: agent.busy for agent in overview.agents if names.issuperset(queues_of(agent))}
        # A routed task is in no capability's queue.
        routed = sum(count for agent, count, _ in self.inboxes if agent in busy)
        runs = math.ceil(sum(self.runs.get(name, 0) for name in names) / RUNS_PER_SLOT)
        return max(running.total() + ready.total() + routed + runs, sum(busy.values()), int(self.any_pool))


async def read_counts(store: Store, keys: Keys) -> tuple[Overview, RunNumbers]:
    """Read the counts of tasks and runs, without the limits of a page."""
    return await MeshOverview(store, keys).overview(MAX_TYPES), await RunListing(store, keys).numbers(MAX_TYPES)


def is_complete(overview: Overview, runs: RunNumbers) -> bool:
    """Return whether these counts have every capability and workflow."""
    return runs.complete and overview.known <= len(overview.capabilities)


async def read_runnable_work(
    store: Store, keys: Keys, overview: Overview, runs: RunNumbers, limits: Sequence[LimitState]
) -> RunnableWork:
    """Read what is overdue and what per-key limits allow, and combine it with the other numbers of the mesh."""
    by_key = sorted({name for limit in limits if limit.each for name in limit.capabilities})
    views = (store.view("runnable", keys.prefix(shard), LOOKED_AT, *by_key) for shard in range(keys.shards))
    overdue, named, allowed, late_ms, routed, active, lags = zip(*await asyncio.gather(*views), strict=True)
    capacity = dict(zip(by_key, map(sum, zip(*allowed, strict=True)), strict=True))
    due = {"task": Counter[str](), "workflow": Counter[str]()}
    for kind, name in chain(*named):
        due[kind][name] += 1
    topic_ages = {(topic, name): ms / 1000 for topic, name, ms in lags[0]}
    for (_, name), age in topic_ages.items():
        # One agent turns the messages into work. A subscription that was removed must not ask for more.
        due["workflow" if name in runs.active else "task"][name] += age > 0
    run_ages, unserved = dict.fromkeys(runs.active, 0.0), dict.fromkeys(runs.active, 0)
    for versioned, count, ms in chain(*active):
        name = versioned.partition("@")[0]
        run_ages[name] = max(run_ages.get(name, 0.0), ms / 1000)
        unserved[name] = unserved.get(name, 0) + (0 if versioned in runs.offered else count)
    headroom = list(_headroom(await _with_pauses(store, keys, limits), overview))
    # A schedule may name a capability that has never had a task.
    tasks = dict(due["task"])
    for status in overview.capabilities:
        ready = min(status.waiting, capacity.get(status.capability, status.waiting)) + due["task"][status.capability]
        # More agents do not help if a pause or a limit blocks the tasks.
        bounds = [0] if status.paused else [count for names, count in headroom if status.capability in names]
        tasks[status.capability] = status.running + min([ready, *bounds])
    due["workflow"].update(runs.active)
    unnamed = sum(overdue) > sum(map(len, named)) or overview.inboxes > 0 or any(routed)
    wakeup = not overview.agents and any((unnamed, *overdue, *runs.active.values(), *topic_ages.values()))
    any_pool = wakeup and (unnamed or not any((*tasks.values(), *due["workflow"].values())))
    late, inboxes = max(late_ms) / 1000, list(chain(*routed))
    return RunnableWork(
        tasks, due["workflow"], wakeup, any_pool, late, run_ages, unserved, topic_ages, inboxes, headroom
    )


async def _with_pauses(store: Store, keys: Keys, limits: Sequence[LimitState]) -> list[LimitState]:
    """Return `limits`, with zero tokens for each shared limit that has no rate and that `Throttled` has paused."""
    names = [limit.name for limit in limits if limit.tokens is None and not limit.each]
    ttls = await store.commands([("PTTL", keys.rate(name)) for name in names])
    # The key outlives the pause by a second.
    paused = {name for name, ms in zip(names, ttls, strict=True) if whole(ms) > 1000}
    return [replace(limit, tokens=0) if limit.name in paused else limit for limit in limits]


def _headroom(limits: Sequence[LimitState], overview: Overview) -> Iterator[tuple[Sequence[str], int]]:
    running = Counter({status.capability: status.running for status in overview.capabilities})
    for limit in limits:
        if limit.concurrency is not None and (limit.concurrency == 0 or not limit.each):
            yield limit.capabilities, max(0, limit.concurrency - len(limit.holders))
        if limit.tokens is not None:
            # A full bucket means that the agents do not keep up with the rate, so ask for twice the slots.
            is_full = limit.tokens >= max(1, limit.burst)
            yield limit.capabilities, max(limit.tokens, sum(running[name] for name in limit.capabilities if is_full))
