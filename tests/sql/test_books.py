"""Each committed purchase is charged and booked once, although Redis loses writes and processes are killed."""

import pytest

from tests.sql import lost_writes
from tests.support.postgres import find_program

pytestmark = [pytest.mark.full, pytest.mark.chaos]


@pytest.fixture
def seed(pytestconfig):
    if not find_program("postgres"):
        pytest.skip("needs PostgreSQL")
    return pytestconfig.option.chaos_seed


@pytest.mark.timeout(300)
def test_books_are_right_after_a_power_cut_a_failover_and_a_restore(tmp_path, seed):
    report = lost_writes.run(tmp_path, seed=seed, purchases=44, faults=5)
    assert (report["purchases"], len(report["faults"]), report["violations"]) == (109, 5, [])


@pytest.mark.costly
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("cluster", "purchases", "faults"),
    [
        pytest.param(False, 36, 3, id="small sentinel"),
        pytest.param(True, 24, 2, id="small cluster"),
        pytest.param(False, 400, 12, id="sentinel", marks=pytest.mark.slow),
        pytest.param(True, 400, 12, id="cluster", marks=pytest.mark.slow),
    ],
)
def test_failovers_are_harmless_with_a_plain_url(tmp_path, seed, cluster, purchases, faults):
    report = lost_writes.run(
        tmp_path, seed=seed, purchases=purchases, faults=faults, cluster=cluster, durability="auto"
    )
    assert report["violations"] == []
    assert report["mails"] >= purchases
    assert report["direct calls"] > faults


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("cluster", [False, True], ids=["sentinel", "cluster"])
def test_the_same_failovers_lose_work_if_nothing_waits_for_replicas(tmp_path, seed, cluster):
    options = {"cluster": cluster, "durability": "primary", "patience": 15}
    report = lost_writes.run(tmp_path, seed=seed, purchases=24, faults=1, **options)
    assert any("was accepted" in violation for violation in report["violations"])


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("level", "cluster", "purchases", "faults"),
    [
        pytest.param("replicas:2", False, 600, 20, id="sentinel"),
        pytest.param("replica", True, 600, 20, id="cluster"),
    ],
)
def test_failovers_are_harmless_with_a_fixed_number_of_replicas(tmp_path, seed, level, cluster, purchases, faults):
    durability = f"{level}&unconfirmed=wait"
    report = lost_writes.run(
        tmp_path, seed=seed, purchases=purchases, faults=faults, cluster=cluster, durability=durability
    )
    assert report["violations"] == []
    assert report["mails"] >= purchases


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("dead", ["primary", "replica"])
@pytest.mark.parametrize("cluster", [False, True], ids=["sentinel", "cluster"])
def test_a_majority_finishes_the_work_after_failovers_and_a_server_that_stays_dead(tmp_path, seed, cluster, dead):
    options = {"cluster": cluster, "durability": "majority:2&unconfirmed=wait", "dead": dead}
    report = lost_writes.run(tmp_path, seed=seed, purchases=150, faults=5, **options)
    assert report["violations"] == []
    assert report["mails"] >= 100


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("cluster", [False, True], ids=["server", "cluster"])
def test_books_are_right_after_many_faults(tmp_path, seed, cluster):
    report = lost_writes.run(tmp_path, seed=seed, purchases=2000, faults=40, cluster=cluster)
    assert report["violations"] == []
    assert report["charges requested again"] > 0
