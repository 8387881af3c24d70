"""A capability's retention applies to the tasks that a script ends outside their handler."""

from __future__ import annotations

from itertools import chain

import pytest

from streammesh.limits.limit import Limit
from streammesh.tasks.endings import ending_fields
from tests.lua.limit_helpers import declare
from tests.lua.shard import KEEP, Shard, dead, fail
from tests.lua.test_states import WALKS
from tests.support.state_tables import Arrow

HOUR, DAY = 3600, 86400
ENDS = [
    (begin, end, script)
    for begin, end, script in WALKS
    if end in ("cancelled", "expired") and script not in ("task_settle", "task_cancel")
]


def retain(shard: Shard, seconds: float | None) -> None:
    shard.run("failure_hook_put", *chain(*ending_fields([("x", "", seconds)]).items()))


def is_kept_for(shard: Shard, seconds: int, id: str = "a") -> bool:
    return seconds - 30 < shard.ttl(f"task:{id}") / 1000 <= seconds


@pytest.mark.parametrize("arrow", ENDS, ids="-".join)
def test_script_that_cancels_or_expires_a_task_applies_its_retention(shard: Shard, arrow: Arrow) -> None:
    retain(shard, 30 * DAY)
    for step in WALKS[arrow]:
        step(shard)
    assert is_kept_for(shard, 30 * DAY)


@pytest.mark.parametrize(("declared", "kept"), [(None, HOUR), (45, 45), (30 * DAY, 30 * DAY)])
def test_cancelled_task_has_the_latest_declared_retention(shard: Shard, declared: int | None, kept: int) -> None:
    retain(shard, DAY)
    retain(shard, declared)
    shard.new("a")
    shard.run("task_cancel", "", "ada", "a")
    assert is_kept_for(shard, kept)


def test_retention_of_zero_is_stored_as_one_second() -> None:
    assert ending_fields([("x", "", 0)]) == {"x": "", "x retention": "1000"}


def test_retention_of_the_cancelling_call_wins(shard: Shard) -> None:
    retain(shard, 30 * DAY)
    shard.new("a")
    shard.cancel("a")
    assert is_kept_for(shard, KEEP // 1000)


def test_cancelled_task_whose_attempt_fails_has_its_retention(shard: Shard) -> None:
    retain(shard, 30 * DAY)
    claim = shard.running("a")
    shard.cancel("a")
    shard.settle("ann.1", fail(claim))
    assert is_kept_for(shard, 30 * DAY)


@pytest.mark.parametrize(("declared", "kept"), [(None, HOUR), (600, 600), (30 * DAY, 30 * DAY)])
def test_replaced_task_has_its_retention(shard: Shard, declared: int | None, kept: int) -> None:
    retain(shard, declared)
    for id in "ab":
        shard.deduplicate(id, "finished 0 replace k")
    assert is_kept_for(shard, kept)


def test_expired_proxy_is_kept_for_an_hour(shard: Shard) -> None:
    retain(shard, 30 * DAY)
    shard.new("a", extra={"waiters": "forwarded=b", "deadline": "1"})
    shard.fire()
    assert is_kept_for(shard, HOUR)


@pytest.mark.parametrize("skipped", [False, True])
@pytest.mark.parametrize(("declared", "kept"), [(600, 7 * DAY), (30 * DAY, 30 * DAY)])
def test_dead_task_is_kept_for_at_least_a_week(shard: Shard, declared: int, kept: int, skipped: bool) -> None:
    retain(shard, declared)
    if skipped:
        declare(shard, Limit.make("chat", each="key", strict=True, on_dead="stop"))
    shard.settle("ann.1", dead(shard.running("a", extra={"key": "k"})))
    if skipped:
        shard.run("limit_act", "skip", "chat", "k", "ada")
    assert is_kept_for(shard, kept)
