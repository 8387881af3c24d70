"""Auctions: a task goes to the best bidder and runs in a slot that the bidder has reserved."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any

import pytest

from streammesh import Agent, Auction, Bid, CallForBids, Mesh, Refusal, errors
from tests.support.eventually import eventually
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def summarizer(name: str, eta: float, cost: float = 1.0, *, slots: int = 4) -> Agent:
    agent = Agent(name, slots=slots)

    @agent.capability("summarize")
    async def summarize(text: str) -> str:
        return f"{name}: {text}"

    @agent.bids("summarize")
    async def bid(call: CallForBids) -> Bid:
        assert call.payload["text"]
        assert call.free <= call.slots
        return Bid(eta=eta, cost=cost)

    return agent


async def test_the_best_bid_wins_and_its_agent_does_the_work(mesh: Mesh, serve: Serve) -> None:
    fast = await serve(summarizer("fast", eta=1, cost=9))
    await serve(summarizer("cheap", eta=9, cost=1))
    auction = await mesh.auction("summarize", text="hello", score={"eta": 1})
    assert await auction.result(timeout=10) == "fast: hello"
    record = await auction.record()
    assert (record.state, record.winner, record.bids[0].score) == ("done", fast, 1.0)
    assert [one.kind for one in record.bids] == ["bid", "bid"]
    # The work is a task like any other.
    assert (await mesh.task(record.task).record()).agent == fast


@pytest.mark.parametrize("several", [list, iter])
async def test_initiator_can_supply_a_scoring_function(mesh: Mesh, serve: Serve, several: Any) -> None:
    await serve(summarizer("fast", eta=1, cost=9))
    await serve(summarizer("cheap", eta=9, cost=1))
    auction = await mesh.auction(
        "summarize", text="a", window=30, confirm=30, score=lambda bids: several(-(one.cost or 0) for one in bids)
    )
    assert await auction.result(timeout=10) == "cheap: a"


async def test_scorer_runs_in_the_context_of_its_own_caller(mesh, serve):
    tenant, seen = ContextVar("tenant"), {}
    await serve(summarizer("only", eta=1))
    for name in ("acme", "initech"):

        def score(bids, name=name):
            seen[name] = tenant.get(None)
            return [1]

        tenant.set(name)
        await (await mesh.auction("summarize", text="a", window=30, confirm=30, score=score)).result(timeout=30)
    assert seen == {"acme": "acme", "initech": "initech"}


async def test_failing_scorer_does_not_block_the_auction(mesh: Mesh, serve: Serve) -> None:
    await serve(summarizer("only", eta=1))
    auction = await mesh.auction("summarize", text="hello", score=lambda bids: [1 / 0 for _ in bids], confirm=0.2)
    assert await auction.result(timeout=10) == "only: hello"


async def test_agent_without_a_bid_function_bids_its_free_slots(mesh: Mesh, serve: Serve) -> None:
    for name, slots in (("small", 1), ("large", 8)):
        agent = Agent(name, slots=slots)
        agent.capability("whoami")(answering(name))
        await serve(agent)
    assert await (await mesh.auction("whoami")).result(timeout=10) == "large"


def answering(name: str) -> Any:
    async def whoami() -> str:
        return name

    return whoami


async def test_auction_ends_immediately_and_records_the_reason_if_the_only_bidder_declines(
    mesh: Mesh, serve: Serve
) -> None:
    agent = summarizer("picky", eta=1)
    agent.bidders["summarize"] = lambda call: Refusal("too short")
    await serve(agent)
    auction = await mesh.auction("summarize", text="x", window=60, fallback="none")
    with pytest.raises(errors.NoBids, match="all_refused"):
        await auction.result(timeout=30)
    (answer,) = (await auction.record()).bids
    assert (answer.kind, answer.reason) == ("refusal", "too short")


async def test_invalid_bid_counts_as_declining(mesh: Mesh, serve: Serve) -> None:
    agent = summarizer("odd", eta=1)
    agent.bidders["summarize"] = lambda call: Bid(eta=float("nan"))
    await serve(agent)
    auction = await mesh.auction("summarize", text="x", window=60, fallback="none")
    with pytest.raises(errors.NoBids):
        await auction.result(timeout=30)
    assert "invalid" in [line["type"] for line in await auction.audit()]


async def test_auction_without_bids_queues_the_task_unless_fallback_is_disabled(mesh: Mesh, serve: Serve) -> None:
    queued = await mesh.auction("summarize", text="later")
    nobody = await mesh.auction("summarize", text="never", fallback="none")
    with pytest.raises(errors.NoBids):
        await nobody.result(timeout=30)
    assert (await queued.record()).state == "queued"
    await serve(summarizer("late", eta=1))
    assert await queued.result(timeout=30) == "late: later"


async def test_reused_auction_id_returns_the_existing_auction_or_raises_if_the_payload_differs(
    mesh: Mesh, serve: Serve
) -> None:
    await serve(summarizer("only", eta=1))
    first = await mesh.auction("summarize", text="x", id="doc-1")
    again = await mesh.auction("summarize", text="x", id="doc-1")
    assert (first.created, again.created) == (True, False)
    assert await first.result(timeout=10) == await again.result(timeout=10)
    with pytest.raises(errors.PayloadConflict):
        await mesh.auction("summarize", text="y", id="doc-1")


async def test_only_the_named_bidders_are_asked(mesh: Mesh, serve: Serve) -> None:
    await serve(summarizer("fast", eta=1))
    await serve(summarizer("slow", eta=9))
    auction = await mesh.auction("summarize", text="x", bidders=["slow"])
    assert await auction.result(timeout=10) == "slow: x"
    with pytest.raises(errors.UnknownAgent, match="nobody"):
        await mesh.auction("summarize", text="x", bidders=["nobody"])


async def test_auction_can_be_cancelled_while_its_task_is_queued_or_running(mesh: Mesh, serve: Serve) -> None:
    begun, never = asyncio.Event(), asyncio.Event()
    agent = Agent("slow", slots=1)

    @agent.capability("wait")
    async def wait() -> None:
        begun.set()
        await never.wait()

    await serve(agent)
    running = await mesh.auction("wait")
    await begun.wait()
    full = await mesh.auction("wait", window=60)
    await eventually(lambda: state(full, "queued"))
    assert [one.reason for one in (await full.record()).bids] == ["full"]
    assert await full.cancel() == "ok"
    assert (await running.cancel()).startswith("running slow.")
    for auction in (running, full):
        with pytest.raises(errors.AuctionCancelled):
            await auction.result(timeout=10)
        assert (await auction.cancel()) == "closed cancelled"


async def test_cancel_reports_success_if_the_agent_stops_before_the_reply_arrives(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, started, run = Agent("prompt"), asyncio.Event(), mesh.store.run

    @agent.capability("hold")
    async def hold() -> None:
        started.set()
        await asyncio.Event().wait()

    async def reply_late(script: str, *args: Any, **options: Any) -> Any:
        reply = await run(script, *args, **options)
        if script == "auction_cancel":
            with pytest.raises(errors.AuctionCancelled):
                await auction.result(timeout=30)
        return reply

    winner = await serve(agent)
    auction = await mesh.auction("hold")
    await eventually(started.is_set)
    monkeypatch.setattr(mesh.store, "run", reply_late)
    assert await auction.cancel() == f"running {winner}"


async def state(auction: Auction, wanted: str) -> bool:
    return (await auction.record()).state == wanted


async def test_work_that_fails_ends_the_auction_with_its_error(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("grumpy")

    @agent.capability("sulk")
    async def sulk() -> None:
        raise ValueError("no")

    await serve(agent)
    with pytest.raises(errors.AuctionFailed, match="ValueError: no"):
        await (await mesh.auction("sulk")).result(timeout=10)
    for letter in [letter async for letter in mesh.dead.letters("sulk")]:
        await mesh.dead.remove(letter)


@pytest.mark.parametrize(
    "options",
    [
        {"window": 0},
        {"confirm": -1},
        {"fallback": "maybe"},
        {"score": {"speed": 1}},
        {"score": {"eta": -1}},
        {"min_score": float("nan")},
        {"deadline": 0},
        {"id": "{x}"},
        {"id": "x" * 121},
    ],
    ids=str,
)
async def test_invalid_options_raise_before_anything_is_sent(mesh: Mesh, options: dict[str, Any]) -> None:
    with pytest.raises(errors.ConfigError, match=r"expected|known|allowed|the limit is"):
        await mesh.auction("summarize", {"text": "x"}, **options)
    assert await mesh.auctions.unfinished() == []


async def test_unknown_auction_raises_auction_not_found(mesh: Mesh) -> None:
    with pytest.raises(errors.AuctionNotFound):
        await mesh.auctions.record("never")
    with pytest.raises(errors.AuctionNotFound):
        await mesh.auctions.result("never", timeout=30)


def test_duplicate_or_malformed_bid_function_raises_config_error() -> None:
    agent = Agent("odd")
    agent.bids("x")(lambda call: Bid())
    with pytest.raises(errors.ConfigError, match="already"):
        agent.bids("x")(lambda call: Bid())
    with pytest.raises(errors.ConfigError, match="one parameter"):
        agent.bids("y")(lambda: Bid())
