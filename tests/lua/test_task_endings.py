"""A task ends in the same way in every script, and a dead agent's task has the same fate on every route."""

from __future__ import annotations

from itertools import chain

import pytest

from streammesh.tasks.endings import ending_fields
from streammesh.wire.retention import TASK_RETENTION
from tests.lua.auction_shard import Sale
from tests.lua.shard import Shard
from tests.lua.test_states import WALKS
from tests.support.state_tables import Arrow

ENDS = [arrow for arrow in WALKS if arrow[1] in ("failed", "cancelled", "expired", "dead")]
ROUTES = ["takeover", "stranded", "inbox", "auction"]


def declare_failure_task(shard: Shard) -> None:
    shard.run("failure_hook_put", *chain(*ending_fields([("x", "hook", None)]).items()))


@pytest.mark.parametrize("arrow", ENDS, ids="-".join)
def test_every_end_has_the_same_effects(shard: Shard, arrow: Arrow) -> None:
    _, state, script = arrow
    declare_failure_task(shard)
    for step in WALKS[arrow]:
        step(shard)
    record = shard.record("a")
    (event,) = [one for one in shard.events(f"task.{state}") if one["task"] == "a"]
    assert (event["capability"], "due" in record) == (record["capability"], False)
    assert record["error"] in (event["msg"], f"cancelled {event['msg']}")
    assert len(shard.entries("tasks:hook")) == (state in ("dead", "expired") and record["capability"] == "x")
    if state != "dead" and script not in ("task_settle", "task_cancel"):
        assert TASK_RETENTION - 30 < shard.ttl("task:a") / 1000 <= TASK_RETENTION


def start(shard: Shard, route: str) -> tuple[str, str]:
    """Return the ID and the agent of a running task."""
    if route == "auction":
        Sale(shard).working()
        return "a/work", "b1.1"
    shard.new("a", to="ann.1" if route == "inbox" else "")
    shard.take("ann.1")
    return "a", "ann.1"


def die(shard: Shard, route: str, agent: str) -> None:
    shard.crash(agent)
    if route == "takeover":
        shard.claim("bob.2", orphans=[("tasks:x", agent)])
    else:
        shard.drain(agent)


@pytest.mark.parametrize("deaths", [0, 9])
@pytest.mark.parametrize("route", ROUTES)
def test_a_cancellation_comes_before_poison_and_deadline(shard: Shard, route: str, deaths: int) -> None:
    declare_failure_task(shard)
    id, agent = start(shard, route)
    shard.redis.hset(shard.key(f"task:{id}"), mapping={"deaths": deaths, "deadline": 1})
    shard.cancel(id)
    die(shard, route, agent)
    assert (shard.state(id), shard.record(id)["error"]) == ("cancelled", "cancelled by tests")
    assert (shard.entries("tasks:x"), shard.entries("tasks:hook"), shard.letters()) == ({}, {}, [])
    if route == "auction":
        assert Sale(shard).state() == "cancelled"


@pytest.mark.parametrize("deaths", [0, 9])
@pytest.mark.parametrize("route", ["takeover", "inbox", "auction"])
def test_a_death_is_counted_and_reported_and_poison_loses_its_owner(shard: Shard, route: str, deaths: int) -> None:
    id, agent = start(shard, route)
    shard.redis.hset(shard.key(f"task:{id}"), "deaths", deaths)
    die(shard, route, agent)
    record, (event,) = shard.record(id), shard.events("task.reclaimed")
    assert (event["agent"], event["deaths"], record["deaths"]) == (agent, str(deaths + 1), str(deaths + 1))
    assert (record["state"] == "dead", "agent" not in record) == (deaths > 0, deaths > 0)
    assert [letter["agent"] for letter in shard.letters()] == [agent] * (deaths > 0)
