"""The rounds of ops/soak with many tasks for each fault. The other chaos tests have many faults and few tasks."""

import pytest

from tests.chaos import cluster
from tests.chaos.test_smoke import run
from tests.support.seeds import seeds

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(1200), pytest.mark.parametrize("seed", seeds(0, with_slow=20))]
TASKS, FAULTS = 10_000, 10


def test_a_server_under_load_loses_and_repeats_no_task(seed):
    outcome = run(seed, tasks=TASKS, faults=FAULTS, fsync="always", slots=128, window=200)
    assert not outcome.violations, outcome.text()


async def test_a_cluster_under_load_loses_and_repeats_no_task(tmp_path, seed):
    outcome = await cluster.play(tmp_path, seed, tasks=TASKS, faults=FAULTS)
    assert (outcome.lost, outcome.twice, outcome.left) == (0, 0, 0), outcome
