"""After each of many random operations, the scripts admit the same runs as a model with plain lists."""

from __future__ import annotations

import random
from collections import defaultdict

import pytest

from tests.lua.run_shard import Runs, Taken
from tests.lua.shard import Shard
from tests.support.seeds import seeds

GATES = {"w": "chat all", "x": "chat", "y": "all"}


class Model:
    def __init__(self) -> None:
        self.sizes = {"chat": 1, "all": 2}
        self.holders, self.waiting = defaultdict[str, list[str]](list), defaultdict[str, list[str]](list)
        #: The buckets in which each open run has no slot yet.
        self.needs: dict[str, list[str]] = {}

    def start(self, id: str, workflow: str, key: str) -> None:
        self.end(id)
        self.needs[id] = GATES[workflow].replace("chat", f"chat:{key}").split()
        self.waiting[self.needs[id][0]].append(id)
        self.fill()

    def end(self, id: str) -> None:
        self.needs.pop(id, None)
        for line in (*self.holders.values(), *self.waiting.values()):
            line[:] = [other for other in line if other != id]
        self.fill()

    def fill(self) -> None:
        for bucket in ("chat:a", "chat:b", "chat:c", "all"):
            while self.waiting[bucket] and len(self.holders[bucket]) < self.sizes[bucket.partition(":")[0]]:
                self.holders[bucket].append(id := self.waiting[bucket].pop(0))
                del self.needs[id][0]
                for following in self.needs[id][:1]:
                    self.waiting[following].append(id)


def put(shard: Shard, sizes: dict[str, int]) -> None:
    limits = ("chat", sizes["chat"], "key", "all", sizes["all"], "")
    while shard.run("run_limit_put", "copy", 2, *limits, *(word for pair in GATES.items() for word in pair)) == "more":
        pass


@pytest.mark.parametrize("seed", seeds(4))
def test_random_operations_admit_the_runs_that_the_model_admits(shard: Shard, seed: int) -> None:
    dice, runs, model, running = random.Random(seed), Runs(shard), Model(), dict[str, Taken]()
    put(shard, model.sizes)
    for _ in range(250):
        workflow = dice.choice("wwxy")
        id = f"{workflow}{dice.randrange(5)}"
        action = dice.choice(["start"] * 3 + ["claim", "commit"] * 2 + ["cancel", "signal", "act", "set", "audit"])
        if action == "start":
            model.start(id, workflow, key := dice.choice("abc"))
            runs.start(id, workflow=workflow, key=key, policy="replace")
        elif action == "claim" and shard.redis.exists(shard.key(f"runs:{workflow}")):
            running |= {taken.id: taken for taken in runs.claim(stream=f"runs:{workflow}")}
        elif action == "commit" and running:
            id, then = dice.choice(sorted(running)), dice.choice(["succeeded", "failed", "park", "stuck"])
            runs.do(running.pop(id), then, "" if then == "park" else "1")
        elif action == "cancel":
            runs.cancel(id)
            assert runs.state(id) == "cancelled" or not model.needs.get(id)
        elif action == "signal":
            runs.signal(id=id)
        elif action == "act":
            runs.act(dice.choice(["pause", "resume", "terminate"]), id)
        elif action == "set":
            model.sizes[dice.choice(["chat", "all"])] = dice.randrange(4)
            model.fill()
            put(shard, model.sizes)
        elif action == "audit":
            assert shard.run("run_audit", 500, 0, 100, "ann.1") == []
        if runs.state(id) in ("succeeded", "failed", "cancelled"):
            model.end(id)
        for other, needs in model.needs.items():
            head = runs.head(other)
            assert head.get("waits_for") == next(iter(needs), None), (action, id, other)
            if needs or "committed_at" not in head:
                assert head["state"] in (("parked", "paused") if needs else ("queued", "running", "paused"))
    for id in model.needs:
        runs.act("terminate", id)
    assert shard.redis.keys(shard.key("started:~limit:[lu]*")) == []


def test_changed_limit_reaches_more_runs_than_one_call_visits(shard: Shard) -> None:
    runs = Runs(shard)
    put(shard, {"chat": 0, "all": 0})
    for n in range(450):
        runs.start(f"r{n}", key=f"k{n // 2}")
    for sizes, queued in (({"chat": 1, "all": 0}, 0), ({"chat": 2, "all": 449}, 449)):
        put(shard, sizes)
        assert shard.redis.xlen(shard.key("runs:w")) == queued
