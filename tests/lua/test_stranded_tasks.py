"""A dead agent's task that nobody takes over frees its limit, and can be cancelled. Other tasks keep their place."""

import pytest

from streammesh.limits.limit import Limit
from tests.lua.limit_helpers import declare, flaws
from tests.lua.shard import complete


def is_swept_again(shard):
    return shard.redis.zscore(shard.key("inboxes"), "ann.1") is not None


def test_a_limited_task_is_left_to_a_takeover_first_and_then_frees_its_slot(shard):
    declare(shard, Limit.make("api", concurrency=1), x="api", y="api")
    attempt = shard.running("a")
    shard.new("b", capability="y")
    shard.drain("ann.1")
    assert (shard.state("a"), is_swept_again(shard)) == ("running", True)
    shard.crash("ann.1")
    shard.drain("ann.1")
    assert (shard.state("a"), shard.record("a")["deaths"], is_swept_again(shard)) == ("queued", "1", False)
    assert (shard.redis.scard(shard.key("slots:api")), flaws(shard, "x", "y")) == (0, [])
    assert shard.settle("ann.1", complete(attempt)) == ["stale"]
    assert [one.id for one in shard.claim("bob.2")] == ["a"]


@pytest.mark.parametrize("sharing", [{}, {"y": "api"}])
def test_a_limited_task_stays_with_a_frozen_agent_unless_another_capability_waits(shard, sharing):
    declare(shard, Limit.make("api", concurrency=1), x="api", **sharing)
    attempt = shard.running("a")
    shard.new("b")
    shard.crash("ann.1")
    shard.drain("ann.1")
    assert is_swept_again(shard) == bool(sharing)
    assert shard.settle("ann.1", complete(attempt)) == ["ok"]


def test_a_plain_task_waits_for_its_takeover_until_it_is_cancelled(shard):
    shard.running("a")
    shard.crash("ann.1")
    shard.drain("ann.1")
    assert (shard.state("a"), is_swept_again(shard)) == ("running", False)
    shard.cancel("a")
    assert is_swept_again(shard)
    shard.drain("ann.1")
    assert (shard.state("a"), is_swept_again(shard)) == ("cancelled", False)
