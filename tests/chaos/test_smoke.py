"""Full chaos runs: no task is lost or settled twice while agents and Redis are killed, frozen and disconnected.

`--chaos-seed N` chooses the tasks and the faults. A failed run prints its report and keeps its histories.

CI uses `appendfsync always`, so that every task is checked. `witness.py` explains what `everysec` can lose.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path

import pytest

from tests.chaos import cluster
from tests.chaos.faults import ZOMBIES
from tests.chaos.run import Setting, play
from tests.chaos.verdict import Outcome
from tests.support.servers import FLAVOURS
from tests.support.skips import require_server

pytestmark = pytest.mark.chaos


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    given: int = request.config.getoption("--chaos-seed")
    return given


def run(seed: int, **setting: object) -> Outcome:
    folder = Path(tempfile.mkdtemp(prefix=f"chaos-{seed}-"))
    outcome = asyncio.run(play(Setting(folder=folder, seed=seed, **setting)))  # type: ignore[arg-type]
    print(outcome.text())  # noqa: T201 - shown when the test fails, or with -s
    if not outcome.violations:
        shutil.rmtree(folder)
    return outcome


@pytest.mark.timeout(400)
def test_no_task_is_lost_or_settled_twice_when_agents_and_redis_are_killed(seed):
    # The fewest faults among which each kind is.
    outcome = run(seed, tasks=1800, faults=24, fsync="always")
    faults = outcome.played.faults
    assert (sum(faults.values()), faults["agent_kill"] >= 7, faults["server_kill"] >= 2) == (24, True, True)
    assert not outcome.violations, outcome.text()


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_checker_detects_tasks_settled_twice_when_stale_attempts_are_allowed_to_settle(seed):
    """The same run with agents whose settlements are not fenced has to fail, or the runs above prove nothing."""
    for one in range(seed, seed + 3):
        outcome = run(one, tasks=600, faults=12, shares=ZOMBIES, mutant="unfenced")
        shutil.rmtree(outcome.played.folder, ignore_errors=True)
        if outcome.report.settled_twice:
            return
    pytest.fail("three runs without a fence, and nothing was settled twice")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_writes_that_the_server_has_lost_are_told_from_faults_in_the_scripts(seed):
    outcome = run(seed, tasks=600, faults=4, pace=3, shares={"power_cut": 1})
    assert (len(outcome.played.losses), outcome.violations) == (4, ()), outcome.text()
    assert 0 < outcome.excused < 600
    outcome = run(seed, tasks=600, faults=4, shares={"server_kill": 1})
    assert not outcome.violations, outcome.text()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("fsync", ["everysec", "always"])
@pytest.mark.parametrize("flavour", FLAVOURS)
def test_chaos_run_has_no_violations_on_any_server_or_fsync_policy(seed, flavour, fsync):
    require_server(flavour)
    outcome = run(seed, tasks=3000, faults=40, flavour=flavour, fsync=fsync)
    assert not outcome.violations, outcome.text()


@pytest.mark.full
@pytest.mark.timeout(400)
async def test_cluster_failover_during_a_short_chaos_run_loses_no_task(tmp_path):
    # This seed's first faults include a failover and killed agents.
    outcome = await cluster.play(tmp_path, 7, tasks=300, faults=5)
    assert outcome.faults.keys() >= {"agent killed", "forced failover"}
    assert (outcome.lost, outcome.twice, outcome.left) == (0, 0, 0), outcome


@pytest.mark.slow
@pytest.mark.timeout(400)
async def test_cluster_failovers_lose_no_confirmed_task(tmp_path, seed):
    outcome = await cluster.play(tmp_path, seed, tasks=1500, faults=20)
    assert (outcome.lost, outcome.twice, outcome.left) == (0, 0, 0), outcome


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_long_chaos_run_has_no_violations(seed):
    outcome = run(seed, tasks=20_000, faults=250, fsync="always")
    assert not outcome.violations, outcome.text()
