"""The rule: executions that stay in memory and catch up with each other write the same journal as full replays."""

from __future__ import annotations

import json
import random

import pytest

from tests.runs import programs
from tests.runs.shapes import SHAPES
from tests.runs.world import World, execute, whole

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


class Relay(World):
    """Parks after every event, and wakes one of three agents. Each keeps its execution if ``caches`` is set."""

    def __init__(self, shape, seed, *, caches):
        super().__init__(shape, seed)
        self.caches, self.caught_up, self.cached = caches, 0, {}

    def run(self):
        agents, read = random.Random(0), 0
        try:
            while True:
                execution = self.wake(agents.randrange(3), read)
                # Only `_next` may draw random numbers, because a replay repeats effects that a cached execution skips.
                self.ordered = True
                self._settle(execution)
                self.ordered = False
                if self.end is not None:
                    return self.end
                if self._restart or not self.caches:
                    self.evict_all()
                if not self._restart:
                    read = len(self.journal)
                    self.journal.append(self._next())
                self._restart = False
        finally:
            self.evict_all()

    def wake(self, agent, read):
        if (execution := self.cached.get(agent)) is None:
            execution = self.cached[agent] = execute(self.shape.function, self.journal, self.id)
        else:
            assert execution.can_catch_up
            execution.cursor.read = read
            whole(execution.catching_up(json.loads(json.dumps(self.journal[execution.cursor.seen :]))))
            self.caught_up += 1
        return execution

    def evict_all(self):
        while self.cached:
            self.cached.popitem()[1].close()


def count_equal_wake_ups(shape, seed):
    replayed, cached = Relay(shape, seed, caches=False), Relay(shape, seed, caches=True)
    assert cached.run() == replayed.run()
    assert (cached.generations, cached.journal) == (replayed.generations, replayed.journal)
    assert (cached.ids, cached.ran) == (replayed.ids, replayed.ran)
    return cached.caught_up


def test_example_workflows_write_the_same_journal_with_and_without_the_cache():
    assert sum(count_equal_wake_ups(shape, seed) for shape in SHAPES.values() for seed in range(3)) > 100


def test_generated_workflows_write_the_same_journal_with_and_without_the_cache(pytestconfig):
    count = pytestconfig.getoption("--programs") or 150
    assert sum(count_equal_wake_ups(programs.program(number)[1], number) for number in range(count)) > count
