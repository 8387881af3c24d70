"""Auctions that a run opens are journaled like steps, and cancelled with the run."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Bid, Mesh, Run, errors
from streammesh.inspection.runs.run_explain import RunExplainer
from tests.support.eventually import eventually
from tests.support.run_ids import made
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def editor(name: str, eta: float) -> Agent:
    agent = Agent(name)

    @agent.capability("edit")
    async def edit(text: str) -> str:
        return f"{name}: {text}"

    @agent.bids("edit")
    async def bid(call: object) -> Bid:
        return Bid(eta=eta)

    return agent


def publisher() -> Agent:
    agent = Agent("publisher")

    @agent.workflow("publish")
    async def publish(run: Run, text: str) -> list[str]:
        first = await run.auction("edit", text=text, score={"eta": 1})
        both = await asyncio.gather(run.auction("edit", text="a"), run.auction("edit", text="b", bidders=["slow"]))
        return [first, *both]

    @agent.workflow("hope")
    async def hope(run: Run) -> str:
        try:
            return str(await run.auction("nothing", fallback="none"))
        except errors.NoBids as error:
            return str(error)

    @agent.workflow("impatient")
    async def impatient(run: Run) -> str:
        try:
            async with asyncio.timeout(0.3):
                return str(await run.auction("nothing"))
        except TimeoutError:
            return "gave up"

    return agent


async def test_auction_result_is_returned_to_the_workflow(mesh: Mesh, serve: Serve) -> None:
    for agent in (editor("fast", 1), editor("slow", 9), publisher()):
        await serve(agent)
    run = await mesh.start("publish", text="x", id="p-1")
    assert await run.result(10) == ["fast: x", "fast: a", "slow: b"]
    told = [record["what"] for record in await run.history()]
    assert told.count("auction") == 3
    assert (await mesh.auctions.record(await made(mesh, "p-1", "edit.0"))).fields["correlation"] == "p-1"
    assert await mesh.auctions.unfinished() == []


async def test_workflow_can_catch_the_error_of_an_auction_without_bids(mesh: Mesh, serve: Serve) -> None:
    await serve(publisher())
    assert await (await mesh.start("hope")).result(10) == "no agent took the work: no_bids"


async def test_auction_is_cancelled_if_the_workflow_times_out_waiting_for_its_result(mesh: Mesh, serve: Serve) -> None:
    await serve(publisher())
    run = await mesh.start("impatient", id="p-2")
    assert await run.result(10) == "gave up"
    assert (await mesh.auctions.record(await made(mesh, "p-2", "nothing.0"))).state == "cancelled"
    assert await mesh.auctions.unfinished() == []


async def test_cancelling_a_run_cancels_its_auctions(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("patient")

    @agent.workflow("wait")
    async def wait(run: Run) -> None:
        await run.auction("nothing")

    await serve(agent)
    run = await mesh.start("wait", id="p-3")

    async def opened() -> bool:
        return len(await mesh.auctions.unfinished()) == 1

    await eventually(opened)

    async def told() -> bool:
        return (
            f"waits for auction nothing ({await made(mesh, 'p-3', 'nothing.0')})"
            in (await RunExplainer(mesh.store, mesh.keys).explain("p-3")).text
        )

    await eventually(told)
    await run.cancel()
    with pytest.raises(errors.RunCancelled):
        await run.result(10)
    assert (await mesh.auctions.record(await made(mesh, "p-3", "nothing.0"))).state == "cancelled"


@pytest.mark.parametrize("is_replayed", [False, True])
async def test_retries_and_replays_do_a_failed_auctions_work_once(mesh: Mesh, serve: Serve, is_replayed: bool) -> None:
    agent, starts = Agent("printer"), []

    @agent.capability("print")
    async def print_book() -> int:
        starts.append(None)
        if len(starts) < 3:
            raise OSError("out of paper")
        return len(starts)

    @agent.workflow("publish")
    async def publish(run: Run) -> int:
        return int(await run.auction("print", window=30, confirm=30))

    await serve(agent)
    run = await mesh.start("publish")
    with pytest.raises(errors.RunFailed):
        await run.result(30)
    await run.retry()
    with pytest.raises(errors.RunFailed):
        await run.result(30)
    (letter,) = [letter async for letter in mesh.dead.letters()]
    if is_replayed:
        await mesh.dead.replay(letter)
        assert await mesh.task(letter.id).result(30) == 3
    await run.retry()
    assert (await run.result(30), len(starts)) == (3, 3)
    assert [letter async for letter in mesh.dead.letters()] == []
