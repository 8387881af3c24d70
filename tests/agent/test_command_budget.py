"""An agent's load on Redis does not grow with its idle task types. A slower machine sends no more commands."""

from __future__ import annotations

import pytest

from ops.bench.task_types import load_of

pytestmark = pytest.mark.full


def test_a_task_beside_299_idle_types_stays_within_its_budget():
    # A long lease keeps heartbeats out of the counts, however long the tasks take.
    load = load_of(shards=1, idle_s=5, tasks=200, lease=600)
    assert load.commands <= 35
    assert load.kilobytes <= 3


@pytest.mark.parametrize(("shards", "budget"), [(1, 220), (16, 1500)])
def test_an_idle_agent_with_300_types_stays_within_its_budget(shards, budget):
    assert load_of(shards, idle_s=5, tasks=1).idle <= budget
