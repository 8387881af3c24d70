"""A seeded property test over priorities, costs, keys and limits together.

Every queue is refilled for the whole test, so a task can only start by winning against newer ones. Agents wake only
for stream entries. All initial tasks must start, and no limit may be exceeded.
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field

import pytest

from streammesh.agent.claiming.streams import TaskStreams
from streammesh.limits.limit import Limit
from tests.lua.limit_helpers import declare, flaws, move_clock
from tests.lua.shard import Claimed, New, Shard, complete, fail

PRIORITIES = ("high", "", "low")
CAPABILITIES = "abc"
KEYS = "uvw"
TICK = 500


@dataclass
class Worker:
    """The claim loop of an agent."""

    id: str
    lanes: TaskStreams
    slots: int
    awake: bool = True
    held: list[Claimed] = field(default_factory=list)

    def claim(self, shard: Shard) -> list[Claimed]:
        free = self.slots - len(self.held)
        if free <= 0:
            return []
        keys = dict.fromkeys(self.lanes.peek(0).streams, ">")
        streams = [key.removeprefix(shard.prefix) for key in keys]
        read = [] if self.awake else shard.redis.xreadgroup("agents", self.id, keys, count=1)
        given = [(key.removeprefix(shard.prefix), entry) for key, entries in read for entry, _ in entries]
        if not self.awake and not given:
            return []
        claimed = shard.claim(self.id, free, streams=streams, given=given)
        if claimed:
            order = self.lanes.order(0)
            order.advance(shard.key(claimed[-1].stream), filled=len(claimed) + shard.skipped >= free)
            order.plan(Counter(shard.key(task.stream) for task in (*self.held, *claimed)), 1, [])
        self.awake = len(claimed) + shard.skipped >= free
        self.held += claimed
        return claimed


class Load:
    def __init__(self, shard: Shard, seed: int) -> None:
        self.shard, self.dice = shard, random.Random(seed)
        dice = self.dice
        limits = [
            Limit.make("pool", concurrency=dice.randint(1, 3)),
            Limit.make("gpu", concurrency=dice.randint(1, 2)),
            Limit.make("tokens", rate=(20, 1), burst=dice.choice([10, 30])),
            Limit.make("tenant", rate=(10, 1), burst=10, concurrency=2, each="key"),
            Limit.make("order", each="key", strict=True),
        ]
        self.limits = {name: dice.sample(limits, dice.randint(1, 3)) for name in CAPABILITIES}
        named = {name: " ".join(one.name for one in some) for name, some in self.limits.items()}
        declare(shard, *limits, fair=dice.random() < 0.5, **named)
        self.workers = [self._worker(number, serves) for number, serves in enumerate(["ab", "bc", "ca"])]
        self.tasks: dict[str, New] = {}
        self.started: set[str] = set()
        #: Bucket -> (earliest time, latest time, cost) of each start.
        self.starts: dict[tuple[Limit, str], list[tuple[int, int, int]]] = defaultdict(list)
        self.ahead = 0

    def _worker(self, number: int, serves: str) -> Worker:
        pairs = [(New("", capability=name, priority=one).stream, name) for one in PRIORITIES for name in serves]
        streams = [stream for stream, _ in pairs]
        self.shard.run("stream_open", *(name for _, name in pairs), f"ann.{number}", streams=streams)
        lanes = TaskStreams(self.shard.keys, f"ann.{number}", serves, inbox=False)
        lanes.add(0, "high")
        lanes.add(0, "low")
        return Worker(f"ann.{number}", lanes, self.dice.randint(1, 3))

    def buckets(self, id: str) -> list[tuple[Limit, str]]:
        task = self.tasks[id]
        return [(limit, task.extra["key"] if limit.each else "") for limit in self.limits[task.capability]]

    def refill(self, costs: list[int]) -> None:
        waiting = Counter(task.stream for id, task in self.tasks.items() if id not in self.started)
        new = []
        for name in CAPABILITIES:
            for priority in PRIORITIES:
                for _ in range(3 - waiting[New("", capability=name, priority=priority).stream]):
                    extra = {"key": self.dice.choice(KEYS), "cost": str(self.dice.choice(costs))}
                    new.append(New(f"t{len(self.tasks):05}", capability=name, priority=priority, extra=extra))
                    self.tasks[new[-1].id] = new[-1]
        if new:
            assert set(self.shard.enqueue(*new)) == {"ok"}

    def tick(self) -> None:
        for worker in self.dice.sample(self.workers, len(self.workers)):
            for one in [one for one in worker.held if self.dice.random() < 0.7]:
                worker.held.remove(one)
                self.shard.settle(worker.id, fail(one, wait=TICK) if self.dice.random() < 0.1 else complete(one))
            before = self.shard.now() + self.ahead
            claimed = worker.claim(self.shard)
            after = self.shard.now() + self.ahead
            for one in claimed:
                self._check_order(one.id)
                self.started.add(one.id)
                for bucket in self.buckets(one.id):
                    self.starts[bucket].append((before, after, int(one.fields["cost"])))
            running = Counter(bucket for each in self.workers for one in each.held for bucket in self.buckets(one.id))
            assert all(count <= (limit.concurrency or count) for (limit, _), count in running.items()), running
        self.ahead += TICK
        move_clock(self.shard, TICK)

    def _check_order(self, id: str) -> None:
        task = self.tasks[id]
        if any(limit.strict for limit in self.limits[task.capability]):
            same = [
                one for one in self.tasks.values() if (one.stream, one.extra["key"]) == (task.stream, task.extra["key"])
            ]
            assert all(one.id in self.started for one in same if one.id < id)

    def check_rates(self) -> None:
        for (limit, _), starts in self.starts.items():
            if limit.rate is None:
                continue
            per_ms = limit.rate[0] / limit.rate[1] / 1000
            for first, (begin, _, _) in enumerate(starts):
                taken = 0
                for _, end, cost in starts[first:]:
                    assert taken + min(cost, limit.burst) <= limit.burst + (end - begin + 1) * per_ms, limit.name
                    taken += cost


@pytest.mark.parametrize("seed", [28, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(10, 28))])
@pytest.mark.full
def test_every_task_starts_and_no_limit_is_exceeded(shard: Shard, seed: int) -> None:
    shard.movable = True
    load = Load(shard, seed)
    load.refill(costs=[0, 1, 5, 10, 40])
    initial = set(load.tasks)
    for _ in range(600):
        load.tick()
        load.refill(costs=[1, 1, 2])
        if initial <= load.started:
            break
    assert [load.tasks[id] for id in initial - load.started] == []
    load.check_rates()
    assert flaws(shard, *CAPABILITIES) == []
    shard.redis.delete(shard.key("clock"))
