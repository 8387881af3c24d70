"""Auctions with silent or refusing bidders, under load, and when the winner, initiator or executor is killed.

Agents that get killed run in separate processes. The confirmation timeout is 300 ms.
"""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from functools import partial
from typing import Any

import pytest

from streammesh import Agent, Auction, Bid, CallForBids, Mesh, Refusal, errors
from tests.support.eventually import eventually
from tests.support.run_ids import made

pytestmark = pytest.mark.anyio

CONFIRM = 0.3

#: The arguments of an agent's process: url, namespace, name, eta, what it does with an award and the work, lease.
APP = """
import asyncio, os, signal, sys
from streammesh import Agent, Bid, Run

url, namespace, name, eta, award, work, lease = sys.argv[1:]
agent = Agent(name, slots=1, lease=float(lease), grace=1.0)

def die():
    os.kill(os.getpid(), signal.SIGKILL)

@agent.capability("paint")
async def paint(n: int = 0) -> str:
    if work == "die":
        die()
    return name

@agent.bids("paint")
async def bid(call):
    return Bid(eta=float(eta))

if award == "die":
    from streammesh.agent.collaboration.bidder import Bidder

    async def awarded(self, message):
        die()

    Bidder.award = awarded

@agent.workflow("gallery")
async def gallery(run: Run) -> str:
    return await run.auction("paint", score={"eta": 1})

agent.run(url, namespace=namespace)
"""

INITIATOR = """
import asyncio, sys
from streammesh import Mesh

async def main() -> None:
    async with Mesh.connect(sys.argv[1], namespace=sys.argv[2]) as mesh:
        await mesh.auction("paint", id="left-alone", window=1.0, fallback="none")
        print("opened", flush=True)
        await asyncio.sleep(3600)

asyncio.run(main())
"""


@asynccontextmanager
async def here(mesh: Mesh, *agents: Agent) -> AsyncIterator[None]:
    """Agents at work in this process, each on connections of its own."""
    async with AsyncExitStack() as stack:
        own = [
            await stack.enter_async_context(Mesh.connect(mesh.url, namespace=mesh.namespace, patience=None))
            for _ in agents
        ]
        working = [asyncio.create_task(agent.serve(one)) for agent, one in zip(agents, own, strict=True)]
        try:
            await ready(mesh, {agent.name for agent in agents})
            yield
        finally:
            for agent in agents:
                agent.stop()
            await asyncio.gather(*working)


async def ready(mesh: Mesh, names: set[str]) -> None:
    async def are() -> bool:
        return names <= {one.name for one in await mesh.agents() if one.state == "ready"}

    await eventually(are, 20, what="the agents are ready")


@asynccontextmanager
async def elsewhere(
    mesh: Mesh, *agents: tuple[str, float, str, str], lease: float = 10
) -> AsyncIterator[dict[str, subprocess.Popen[bytes]]]:
    """Agents (name, eta, award, work) as processes; what is left of them is killed."""
    began = {
        name: subprocess.Popen(
            [sys.executable, "-c", APP, mesh.url, mesh.namespace, name, str(eta), award, work, str(lease)]
        )
        for name, eta, award, work in agents
    }
    try:
        await ready(mesh, set(began))
        yield began
    finally:
        for process in began.values():
            process.kill()
            process.wait()


async def at(auction: Auction, *kinds: str) -> list[float]:
    """When these things happened last, in seconds."""
    said = {line["type"]: datetime.fromisoformat(line["at"]).timestamp() for line in await auction.audit()}
    return [said[kind] for kind in kinds]


def painter(name: str, answer: Any, slots: int = 1) -> Agent:
    agent = Agent(name, slots=slots)

    @agent.capability("paint")
    async def paint(n: int = 0) -> str:
        return name

    @agent.bids("paint")
    async def bid(call: CallForBids) -> Any:
        return await answer(call) if callable(answer) else answer

    return agent


@pytest.mark.full
async def test_auction_without_bids_raises_no_bids_when_its_window_closes(mesh: Mesh) -> None:
    async def never(call: CallForBids) -> Bid:
        await asyncio.Event().wait()
        raise AssertionError

    async with here(mesh, *(painter(f"p{number}", never) for number in range(3))):
        auction = await mesh.auction("paint", window=0.7, fallback="none")
        # No client waits for the result, so the agents must close the auction.
        await eventually(partial(ended, auction))
        opened, closed = await at(auction, "open", "no_bids")
        assert round(closed - opened, 3) >= 0.7
        with pytest.raises(errors.NoBids):
            await auction.result(30)


async def ended(auction: Auction) -> bool:
    return (await auction.record()).ended


async def test_auction_closes_as_soon_as_all_bidders_have_refused(mesh: Mesh) -> None:
    async with here(mesh, *(painter(f"p{number}", Refusal("no")) for number in range(5))):
        auction = await mesh.auction("paint", window=600, fallback="none")
        with pytest.raises(errors.NoBids, match="all_refused"):
            await auction.result(30)
        refused, closed = await at(auction, "refusal", "all_refused")
        # The script that takes the refusal closes it.
        assert closed == refused


@pytest.mark.costly
@pytest.mark.full
async def test_concurrent_auctions_never_give_a_single_slot_agent_two_tasks_at_the_same_time(mesh: Mesh) -> None:
    running, most, done = Counter[str](), Counter[str](), Counter[int]()

    def single(name: str) -> Agent:
        agent = Agent(name, slots=1, lease=5.0)

        @agent.capability("paint")
        async def paint(n: int) -> str:
            running[name] += 1
            most[name] = max(most[name], running[name])
            await asyncio.sleep(0.02)
            running[name] -= 1
            done[n] += 1
            return name

        return agent

    agents = [single(f"p{number}") for number in range(20)]
    async with here(mesh, *agents):
        auctions = []
        for first in range(0, 50, 25):
            # More at once than there are slots, and no more calls than a slow machine answers in time.
            some = await asyncio.gather(*(mesh.auction("paint", n=n) for n in range(first, first + 25)))
            await asyncio.gather(*(auction.result(60) for auction in some))
            auctions += some
        assert max(most.values()) == 1, "two at once in one slot"
        assert sorted(done.elements()) == list(range(50))
        again = await asyncio.gather(*(mesh.auction("paint", n=n) for n in range(20)))
        await asyncio.gather(*(auction.result(60) for auction in again))
        confirmed = [line for one in [*auctions, *again] for line in await one.audit() if line["type"] == "confirmed"]
        assert len(confirmed) >= 20
        # No slot was lost on the way.
        await eventually(
            lambda: all(one.serving is not None and one.serving.parts.tasks.slots.free == 1 for one in agents)
        )


@pytest.mark.realtime
async def test_runner_up_wins_if_the_winner_is_killed_before_confirming(mesh: Mesh) -> None:
    # If only the winner knows of the timeout, a sweep must find it. Agents sweep eight times per lease.
    async with elsewhere(mesh, ("best", 1, "die", ""), ("second", 2, "", ""), ("third", 3, "", ""), lease=1):
        auction = await mesh.auction("paint", confirm=CONFIRM)
        assert await auction.result(10) == "second"
        awards = [
            datetime.fromisoformat(line["at"]).timestamp()
            for line in await auction.audit()
            if line["type"] == "awarded"
        ]
        assert len(awards) == 2
        assert awards[1] - awards[0] <= CONFIRM + 0.3


async def test_task_moves_to_another_bidder_if_the_winner_is_killed_while_running(mesh: Mesh) -> None:
    async with elsewhere(mesh, ("best", 1, "", "die"), ("second", 2, "", ""), ("third", 3, "", "")):
        auction = await mesh.auction("paint", confirm=CONFIRM)
        assert await auction.result(20) == "second"
        record = await mesh.task((await auction.record()).task).record()
        assert (record.attempt, record.fields["deaths"]) == (2, "1")


@pytest.mark.full
async def test_auction_completes_after_its_initiator_is_killed(mesh: Mesh) -> None:
    async def never(call: CallForBids) -> Bid:
        await asyncio.Event().wait()
        raise AssertionError

    async with here(mesh, painter("silent", never), painter("good", Bid(eta=1))):
        initiator = subprocess.Popen(
            [sys.executable, "-c", INITIATOR, mesh.url, mesh.namespace], stdout=subprocess.PIPE
        )
        assert initiator.stdout is not None
        await asyncio.to_thread(initiator.stdout.readline)
        initiator.send_signal(signal.SIGKILL)
        initiator.wait()
        initiator.stdout.close()
        assert await mesh.auctions._tasks.results.result("auction left-alone", 10) == "good"


@pytest.mark.full
async def test_run_starts_only_one_auction_although_its_agent_and_the_winner_are_killed(mesh: Mesh) -> None:
    bidders = [("best", 1.0, "", "die"), ("second", 2.0, "", ""), ("third", 3.0, "", "")]
    async with elsewhere(mesh, *bidders) as processes:
        run = await mesh.start("gallery", id="g-1")

        async def begun() -> str:
            head = await run.head()
            return head.fields.get("agent", "") if head.open else ""

        executor = (await eventually(begun)).partition(".")[0]
        processes[executor].kill()
        assert await run.result(30) in ("second", "third")
        assert [record["what"] for record in await run.history()].count("auction") == 1
        assert (await mesh.auctions.record(await made(mesh, "g-1", "paint.0"))).state == "done"
