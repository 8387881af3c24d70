"""Estimates who has called whom recently, from a sample of task and run records.

Agents record nothing for this, so it adds no cost to tasks.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from streammesh.inspection.runs.run_listing import offered_by
from streammesh.registry.agent_info import AgentInfo, queues_of
from streammesh.store.lenient_replies import list_of
from streammesh.store.store import Store
from streammesh.wire.keys import Keys
from streammesh.wire.times import epoch_ms

WINDOW_S = 300
#: The maximum number of lists that are sampled, of records read from all lists, and of records read from one list.
MAX_LISTS, MAX_RECORDS, MAX_PER_LIST = 600, 1500, 50
#: The maximum number of runs that are read to find the agents behind their steps.
MAX_RUNS = 300
_ENDS = ("succeeded", "failed", "dead")


@dataclass(frozen=True, slots=True)
class Call:
    """A kind of call between agents, which are given by name. An empty `caller` stands for clients and schedules.

    `workflow` is the calling workflow, if any. `target` is a capability, or a `workflow[@version]` if `is_run`.
    """

    caller: str
    workflow: str
    agent: str
    target: str
    is_run: bool


@dataclass(frozen=True, slots=True)
class Traffic:
    """Estimated calls per minute, and whether any sampled call failed."""

    per_minute: float = 0.0
    failures: bool = False


@dataclass(frozen=True, slots=True)
class _Source:
    """A list of IDs, newest last. `state` is how its tasks ended, or empty for a list of started runs."""

    target: str
    state: str
    shard: int


@dataclass(frozen=True, slots=True)
class _Sample:
    source: _Source
    agent: str
    by: str
    run: str
    per_minute: float


async def recent_calls(store: Store, keys: Keys, agents: Sequence[AgentInfo], now_ms: float) -> dict[Call, Traffic]:
    """Return the tasks that finished and the runs that started in the last `WINDOW_S` seconds, for what `agents` offer.

    Takes two round trips, and reads at most `MAX_RECORDS` plus `MAX_RUNS` records.
    """
    workflows = sorted({name for agent in agents for name in offered_by(agent)})
    capabilities = sorted({name for agent in agents for name in queues_of(agent)})
    lists = [*((name, "") for name in workflows), *((name, state) for state in _ENDS for name in capabilities)]
    sources = [_Source(name, state, shard) for name, state in lists for shard in range(keys.shards)][:MAX_LISTS]
    size = min(MAX_PER_LIST, MAX_RECORDS // max(1, len(sources)))
    sampled = await asyncio.gather(*(_sample(store, keys, source, size, now_ms) for source in sources))
    # Interleave the lists, so that a busy capability cannot use up the run lookups.
    samples = [found[n] for n in range(size) for found in sampled if n < len(found)]
    runs = await _runs(store, keys, (sample.run for sample in samples if sample.run))
    calls: defaultdict[Call, Traffic] = defaultdict(Traffic)
    for sample in samples:
        if sample.run and sample.run not in runs:
            continue
        caller, workflow = runs[sample.run] if sample.run else (sample.by, "")
        call = Call(_name(caller), workflow, _name(sample.agent), sample.source.target, not sample.source.state)
        failed = sample.source.state in ("failed", "dead")
        calls[call] = Traffic(calls[call].per_minute + sample.per_minute, calls[call].failures or failed)
    return dict(calls)


async def _sample(store: Store, keys: Keys, source: _Source, size: int, now_ms: float) -> list[_Sample]:
    """Read the newest `size` records of a list, and return those in the window."""
    if source.state:
        index = keys.ended(source.state, source.target, source.shard)
        read = ("HMGET", keys.every("task", source.shard), "finished_at", "agent", "by", "run")
    else:
        index = keys.started(source.target, source.shard)
        read = ("HMGET", keys.every("run", source.shard), "started_at", "agent", "by", "parent")
    _, rows = await store.each(("LRANGE", index, -size, -1), read)
    records = [(_age(record[0], now_ms), *record[1:]) for (reply,) in rows if (record := list_of(reply))]
    recent = [record for record in records if record[0] <= WINDOW_S]
    # If the whole sample is recent, there were more calls, and the sample covers only part of the window.
    seconds = max(1.0, *(record[0] for record in recent)) if len(recent) == size else WINDOW_S
    return [_Sample(source, agent, by or "", run or "", 60 / seconds) for _, agent, by, run in recent if agent]


async def _runs(store: Store, keys: Keys, ids: Iterable[str]) -> dict[str, tuple[str, str]]:
    """Map run IDs to the agent that last executed the run and to its `workflow[@version]`."""
    wanted = list(dict.fromkeys(ids))[:MAX_RUNS]
    replies = await store.commands(("HMGET", keys.run(id), "agent", "capability", "version") for id in wanted)
    found = {}
    for id, reply in zip(wanted, replies, strict=True):
        agent, workflow, version = list_of(reply) or (None, None, None)
        if agent and workflow:
            found[id] = agent, workflow if version in ("1", None) else f"{workflow}@{version}"
    return found


def _age(at: str | None, now_ms: float) -> float:
    return float("inf") if (then := epoch_ms(at)) is None else (now_ms - then) / 1000


def _name(agent: str) -> str:
    """Strip the epoch from an agent ID."""
    return agent.rpartition(".")[0] or agent
