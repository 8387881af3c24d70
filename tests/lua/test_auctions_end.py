"""Auction scripts: how auctions end, and what happens to the task when the winner dies."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.lua.auction_shard import Sale
from tests.lua.shard import Shard


@pytest.fixture
def sale(shard: Shard) -> Sale:
    return Sale(shard)


# -- the end


@pytest.mark.parametrize(
    ("verb", "state"),
    [("complete", "done"), ("reject", "failed"), ("dead", "failed"), ("expire", "expired"), ("cancel", "cancelled")],
)
def test_auction_ends_with_the_outcome_of_its_task(sale: Sale, verb: str, state: str) -> None:
    got = sale.working(waiters="c-1")
    assert sale.finish(got, "b1.1", verb, "1", "boom" if verb == "dead" else 60_000) == "ok"
    assert sale.state() == state
    assert [one["state"] for one in sale.answers()] == [state]
    assert sale.shard.ttl("bids:a") > 0
    assert sale.audit()[-1] == state
    before = sale.shard.dump()
    assert sale.cancel() == f"closed {state}"
    assert sale.tend() == ""
    assert sale.bid("b2.2", eta=0) == "late"
    assert sale.confirm() == ["stale"]
    assert sale.finish(got, "b1.1", verb, "1", "boom" if verb == "dead" else 60_000) == "ok"
    after = sale.shard.dump()
    before.pop("auction-audit:a"), after.pop("auction-audit:a")
    assert after == before


def to_deciding(sale: Sale) -> None:
    sale.open(scorer="c-1")
    sale.all_bid()


def to_awarded(sale: Sale) -> None:
    sale.open()
    sale.all_bid()


BEFORE_WORK = [lambda sale: sale.open(), to_deciding, to_awarded]


@pytest.mark.parametrize("begin", BEFORE_WORK, ids=["open", "deciding", "awarded"])
def test_cancel_before_confirmation_ends_the_auction_immediately(sale: Sale, begin: Callable[[Sale], object]) -> None:
    begin(sale)
    assert sale.cancel() == "ok"
    assert sale.state() == "cancelled"
    assert sale.confirm("b1.1", award="1") == ["stale"]
    assert sale.shard.record("a/work") == {}
    assert sale.cancel() == "closed cancelled"
    assert sale.cancel("never") == "missing"


@pytest.mark.parametrize("begin", BEFORE_WORK, ids=["open", "deciding", "awarded"])
def test_auction_expires_if_its_deadline_passes_before_the_task_starts(
    sale: Sale, begin: Callable[[Sale], object]
) -> None:
    begin(sale)
    sale.pass_time(field="deadline")
    sale.tend()
    assert (sale.state(), sale.record()["reason"]) == ("expired", "deadline")


def test_cancel_after_confirmation_asks_the_winner_to_stop(sale: Sale) -> None:
    got = sale.working()
    assert sale.cancel() == "running b1.1"
    assert sale.state() == "working"
    sale.finish(got, "b1.1", "fail", "stopped", 1000)
    assert sale.state() == "cancelled"
    sale.open("b", bidders=(), fallback="queue")
    assert sale.cancel("b") == "ok"
    assert sale.state("b") == "cancelled"


# -- the winner's death


def test_task_of_a_dead_winner_goes_to_the_next_best_bidder(sale: Sale) -> None:
    got = sale.working()
    sale.shard.crash("b1.1", "inbox:b1.1")
    assert sale.shard.drain("b1.1") == ("ok", 1, 0)
    assert (sale.state(), sale.record()["winner"]) == ("awarded", "b2.2")
    assert sale.shard.state("a/work") == "delayed"
    assert sale.finish(got, "b1.1") == "stale"
    word, entry, task, attempt, *_ = again = sale.confirm()
    assert (word, task, attempt) == ("ok", "a/work", 2)
    record = sale.shard.record("a/work")
    assert (record["state"], record["agent"], record["entry"], record["deaths"]) == ("running", "b2.2", entry, "1")
    assert list(sale.shard.redis.zrange(sale.shard.key("due"), 0, -1)) == []
    assert sale.finish(again, "b2.2") == "ok"
    assert sale.state() == "done"


def test_task_of_a_dead_winner_is_queued_when_no_bidder_remains(sale: Sale) -> None:
    sale.working(fallback="none", round="1")
    sale.shard.drain("b1.1")
    sale.tend("a", "b2.2")
    sale.tend("a", "b3.3")
    assert (sale.state(), sale.shard.state("a/work")) == ("queued", "queued")
    assert [one.id for one in sale.shard.claim("zed.9")] == ["a/work"]


def test_task_of_a_dead_winner_is_queued_by_a_timer_if_no_other_bidder_takes_it_in_time(sale: Sale) -> None:
    sale.working()
    sale.shard.drain("b1.1")
    sale.shard.redis.zadd(sale.shard.key("due"), {"task:a/work": 1})
    sale.shard.fire()
    assert sale.shard.state("a/work") == "queued"
    assert sale.confirm() == ["stale"]
    assert sale.state() == "queued"


def test_auctioned_task_is_dead_lettered_after_three_agents_crash_while_running_it(sale: Sale) -> None:
    sale.working()
    for agent in ("b1.1", "b2.2"):
        sale.shard.drain(agent)
        assert sale.confirm()[0] == "ok"
    sale.shard.drain("b3.3")
    assert (sale.state(), sale.shard.record("a/work")["reason"]) == ("failed", "poison")


@pytest.mark.parametrize("tried", ["0", "3"])
def test_auctioned_task_is_not_dead_lettered_if_another_task_may_have_crashed_its_agents(
    sale: Sale, tried: str
) -> None:
    """It waited for its turn, or had it for the first time: another task may kill these agents."""
    sale.working()
    sale.shard.redis.hset(sale.shard.key("task:a/work"), mapping={"deaths": "2", "attempt": "3", "tried": tried})
    sale.shard.drain("b1.1")
    assert sale.shard.state("a/work") == "delayed"


def test_auction_continues_if_its_winner_dies_and_no_other_agent_has_the_capability(sale: Sale) -> None:
    sale.working()
    assert sale.shard.drain("b1.1") == ("ok", 1, 0)
    assert sale.state() == "awarded"


def test_bid_requests_sent_to_dead_agents_create_no_dead_letters(sale: Sale) -> None:
    sale.open()
    assert sale.shard.drain("b1.1") == ("ok", 0, 0)
    assert sale.shard.entries("dead:inbox") == {}


def test_timer_script_reports_a_due_auction_and_advancing_the_auction_removes_the_timer(sale: Sale) -> None:
    sale.open()
    sale.pass_time()
    sale.shard.redis.zadd(sale.shard.key("due"), {"auction a": 1})
    assert sale.shard.run("due_fire", 10, 0)[2:] == ["auction a"]
    sale.tend()
    assert list(sale.shard.redis.zrange(sale.shard.key("due"), 0, -1)) == []
