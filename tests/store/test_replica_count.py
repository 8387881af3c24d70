"""How many replicas the default level waits for, given the reports of the primary and the sentinels."""

import pytest

from streammesh.store.replica_count import PrimaryReport, relies_on_replica
from streammesh.store.topology.standbys import Standbys, seen_by_sentinel

UP, SILENT, GONE = (f"state=online,offset=9,lag={lag}" for lag in (0, 3, 5))
SYNCING, LOADING = "state=wait_bgsave,offset=0,lag=0", "state=online,offset=0,lag=0"


def needed(report, now, standbys, *replicas, history="first"):
    """A replica's position is its identity, and None stands for one that is not connected."""
    lines = [f"slave0:ip=::1,port={at},{text}" for at, text in enumerate(replicas) if text]
    report.update("\r\n".join([*lines, f"master_replid:{history}"]), now)
    return report.needed(standbys, now)


def in_cluster(live):
    return Standbys(2, live, addresses=frozenset({("a", 1), ("b", 1)}))


@pytest.mark.parametrize(
    ("standbys", "replicas", "count"),
    [
        pytest.param(Standbys(2, 2, 2), [UP, UP], 2, id="healthy"),
        pytest.param(Standbys(2, 1, 1), [UP, SILENT], 1, id="frozen"),
        pytest.param(Standbys(2, 2, 2), [SILENT, SILENT], 2, id="partition that no sentinel has noticed yet"),
        pytest.param(Standbys(2, 2, 2), [UP, GONE], 1, id="broken link"),
        pytest.param(Standbys(2, 2, 0), [SYNCING, LOADING], 0, id="syncing"),
        pytest.param(Standbys(2, 2, 0, in_doubt=True), [], 2, id="cut off"),
        pytest.param(Standbys(2, 0, 0, in_doubt=True), [], 1, id="cut off with a sentinel"),
        pytest.param(Standbys(1, 1, 2, never_promoted=1), [UP, UP], 1, id="priority 0"),
        pytest.param(Standbys(1, 1, 1), [UP, UP], 2, id="not discovered yet"),
        pytest.param(in_cluster(1), [UP, SILENT], 1, id="cluster, frozen"),
        pytest.param(in_cluster(2), [UP, GONE], 2, id="cluster, cut off with a replica"),
        pytest.param(in_cluster(2), [], 0, id="cluster that hides its replicas"),
        pytest.param(Standbys(0, 0, addresses=frozenset()), [UP], 1, id="cluster, not listed yet"),
        pytest.param(None, [UP, SILENT], 1, id="no second opinion"),
    ],
)
def test_a_new_client_counts(standbys, replicas, count):
    assert needed(PrimaryReport(), 0, standbys, *replicas) == count


@pytest.mark.parametrize("standbys", [Standbys(2, 2, 2), in_cluster(2), None])
def test_a_replica_that_has_left_counts_until_its_promotion_would_be_known(standbys):
    report = PrimaryReport()
    assert needed(report, 0, standbys, UP, UP) == 2
    assert [needed(report, now, standbys, UP) for now in (1, 3, 4, 5)] == [2, 2, 1, 1]
    assert needed(report, 6, standbys, UP, UP) == needed(report, 7, standbys, UP) == 2


def test_a_replica_that_has_just_joined_cannot_confirm_in_place_of_a_promoted_one():
    report = PrimaryReport()
    assert needed(report, 0, Standbys(2, 2, 1), UP, None) == 1
    assert needed(report, 0.1, Standbys(2, 2, 1), None, UP) == 2


@pytest.mark.parametrize(("live", "count"), [(2, 1), (0, 0)], ids=["partition heals", "already left out"])
def test_a_silent_replica_that_disconnects_causes_a_pause_only_if_it_was_awaited(live, count):
    report = PrimaryReport()
    assert needed(report, 0, in_cluster(live), GONE, GONE) == live
    assert needed(report, 1, in_cluster(live)) == count


def test_a_server_that_is_promoted_again_does_not_wait_for_its_former_replicas():
    report = PrimaryReport()
    assert needed(report, 0, None, UP, UP) == 2
    assert needed(report, 60, None, UP, history="second") == 1


def test_a_primary_that_was_demoted_during_the_wait_confirms_nothing():
    report = PrimaryReport()
    assert needed(report, 0, in_cluster(2), UP, UP) == 2
    report.update("role:slave\r\nconnected_slaves:0\r\nmaster_replid:second", 1)
    assert report.needed(in_cluster(2), 1) == 1


def test_an_idle_client_does_not_take_a_new_absence_for_the_old_one():
    report = PrimaryReport()
    assert [needed(report, now, Standbys(2, 2, 2), UP) for now in (0, 2, 4, 60)] == [2, 2, 1, 2]


def test_a_minority_with_a_replica_and_a_sentinel_cannot_lower_the_count():
    report = PrimaryReport()
    assert needed(report, 0, Standbys(2, 2, 2), UP, UP) == 2
    assert [needed(report, now, Standbys(2, 1, 1, in_doubt=True), UP) for now in (2, 4, 6)] == [2, 2, 2]


def test_a_sentinel_is_in_doubt_if_a_failover_is_possible():
    up, down = {"last-ok-ping-reply": "900", "master-link-status": "ok"}, {"last-ok-ping-reply": "4000"}
    assert seen_by_sentinel(up, [up, down, up | {"slave-priority": "0"}], [up, down]) == Standbys(2, 1, 2, 1)
    assert seen_by_sentinel(up, [up], [down, down]).in_doubt
    assert seen_by_sentinel(up | {"flags": "master,failover_in_progress"}, [up], []).in_doubt
    assert seen_by_sentinel(down | {"num-slaves": "2"}, None, []) == Standbys(2, 2, in_doubt=True)


@pytest.mark.parametrize(
    ("aof", "replicas", "offset", "relies"),
    [("0", "1", "0", True), ("0", "0", "77", True), ("0", "0", "0", False), ("1", "1", "77", False)],
)
def test_a_single_server_relies_on_a_replica_only_without_an_append_only_file(aof, replicas, offset, relies):
    info = {"aof_enabled": aof, "connected_slaves": replicas, "master_repl_offset": offset}
    assert relies_on_replica(info) is relies
