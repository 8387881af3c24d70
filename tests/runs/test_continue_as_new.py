"""Signals, cancellations and children across continue-as-new, and the size limits of a journal."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.errors import HistoryFull, InvalidPayload, RunCancelled, RunConflict
from tests.support.eventually import eventually
from tests.support.library import cancel_after_a_lost_claim, library, reaches, whats
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


def renewing() -> Agent:
    agent = Agent("renewing")

    @agent.workflow("busy")
    async def busy(run: Run, round: int = 0, heard: int = 0) -> int:
        box: list[int] = []

        async def pump() -> None:
            while True:
                box.append(await run.signal("x"))

        pumping = asyncio.create_task(pump())
        await run.sleep(0.01)
        if round < 6:
            count = heard + len(box)
            # It reckons, and does not look at what comes.
            time.sleep(0.05)
            run.continue_as_new(round=round + 1, heard=count)
        await run.signal("last")
        pumping.cancel()
        return heard + len(box)

    @agent.workflow("stubborn")
    async def stubborn(run: Run, waits: bool, round: int = 0) -> None:
        await run.sleep(0.001 if waits else 0)
        time.sleep(0.03)
        run.continue_as_new(waits=waits, round=round + 1)

    @agent.workflow("kid")
    async def kid(run: Run) -> str:
        return str(await run.signal("go"))

    @agent.workflow("parent")
    async def parent(run: Run, rounds: int, wait: bool = False) -> str:
        if rounds:
            if wait:
                waiting = asyncio.create_task(run.child("kid", id="awaited"))
                await run.sleep(0)
                assert not waiting.done()
            await run.child("kid", id=f"kid{rounds}", wait=False, close="cancel")
            run.continue_as_new(rounds=rounds - 1)
        # The same place in the code as in the rounds before.
        await run.child("kid", id="last", wait=False, close="cancel")
        return str(await run.signal("end"))

    return agent


async def test_no_signal_is_lost_during_continue_as_new(mesh: Mesh, serve: Serve) -> None:
    await serve(renewing())
    run = await mesh.start("busy")
    for n in range(40):
        assert await run.signal("x", n) == "ok"
        await asyncio.sleep(0.01)

    async def renewed() -> bool:
        return (await run.head()).fields.get("generation") == "6"

    await eventually(renewed)
    await run.signal("last")
    assert await run.result(10) == 40


@pytest.mark.parametrize("waits", [True, False])
async def test_cancellation_is_not_lost_during_continue_as_new(mesh: Mesh, serve: Serve, waits: bool) -> None:
    await serve(renewing())
    runs = [await mesh.start("stubborn", waits=waits) for _ in range(4)]
    for run in runs:
        await cancel_after_a_lost_claim(mesh, run, "ada")
    for run in runs:
        with pytest.raises(RunCancelled):
            await run.result(10)


async def test_unawaited_children_survive_continue_as_new_and_are_cancelled_when_the_parent_ends(
    mesh: Mesh, serve: Serve
) -> None:
    await serve(renewing())
    run = await mesh.start("parent", id="r", rounds=3, wait=True)
    await reaches(run, "parked")

    async def parked() -> bool:
        heads = [await mesh.run(f"r:{name}").head() for name in ("kid3", "kid2", "kid1", "last")]
        return [head.state for head in heads] == ["parked"] * 4

    await eventually(parked)
    # One that was waited for ends with the execution that waited.
    with pytest.raises(RunCancelled):
        await mesh.run("r:awaited").result(10)
    # One ends by itself, and its parent holds nothing of it any more.
    await mesh.run("r:kid2").signal("go", "done")
    assert await mesh.run("r:kid2").result(10) == "done"
    open = await eventually(lambda: _open(mesh, 3))
    assert sorted(target.split()[1] for target in open.values()) == ["r:kid1", "r:kid3", "r:last"]
    await run.signal("end", "ended")
    assert await run.result(10) == "ended"
    for name in ("kid3", "kid1", "last"):
        with pytest.raises(RunCancelled):
            await mesh.run(f"r:{name}").result(10)


async def _open(mesh: Mesh, count: int) -> dict[str, str]:
    head = await mesh.run("r").head()
    return head.open if len(head.open) == count and head.state == "parked" else {}


async def test_start_delivers_its_signals_to_an_existing_run(mesh: Mesh, serve: Serve) -> None:
    await serve(renewing())
    run = await mesh.start("kid", id="k")
    await reaches(run, "parked")
    again = await mesh.start("kid", id="k", signals=[("go", "come")])
    assert not again.created
    assert await again.result(10) == "come"
    with pytest.raises(RunConflict, match="has already ended"):
        await mesh.start("kid", id="k", signals=[("go", "too late")])


async def test_sending_a_signal_raises_history_full_if_the_journal_has_reached_its_limit(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.runs.run_store.MAX_RECORDS_FOR_SIGNALS", 3)
    run = await mesh.start("kid", signals=[("go", 1)])
    assert await run.signal("go", 2) == "ok"
    with pytest.raises(HistoryFull, match="accepts no more signals"):
        await run.signal("go", 3)
    with pytest.raises(InvalidPayload, match="can start with at most 2 signals"):
        await mesh.start("kid", signals=[("go", n) for n in range(3)])
    assert await run.cancel() == "ok"
    await run.terminate()


async def test_signals_do_not_count_toward_the_maximum_number_of_steps_in_a_journal(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run that works off what others sent is not full of it."""
    monkeypatch.setattr("streammesh.agent.runs.run_activation.MAX_COMMANDS", 30)
    agent = Agent("reader")

    @agent.workflow("reader")
    async def reader(run: Run, heard: int = 0) -> int:
        for _ in range(10):
            await run.signal("s")
        heard += await run.step(lambda: 10)
        if heard < 100:
            run.continue_as_new(heard=heard)
        return heard

    await serve(agent)
    run = await mesh.start("reader", signals=[("s", n) for n in range(100)])
    assert await run.result(30) == 100


@pytest.mark.parametrize("kind", ["call", "step", "child"])
async def test_run_that_exceeds_the_maximum_number_of_steps_is_stuck_until_the_code_is_fixed(
    mesh: Mesh, serve: Serve, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("streammesh.agent.runs.run_activation.MAX_COMMANDS", 30)
    begun: list[int] = []

    def coder(most: int) -> Agent:
        """An agent whose workflow asks for so many things at a time."""
        agent = library()

        @agent.workflow("one")
        async def one(run: Run, n: int) -> int:
            return 2 * n

        @agent.workflow("many")
        async def many(run: Run, first: int = 0, total: int = 0) -> int:
            def double(n: int) -> int:
                begun.append(n)
                return 2 * n

            total += await run.call("double", n=1)
            some = range(first, min(40, first + most))
            if kind == "call":
                total += sum(await asyncio.gather(*(run.call("double", n=n) for n in some)))
            elif kind == "step":
                total += sum(await asyncio.gather(*(run.step(double, n) for n in some)))
            else:
                total += sum(await asyncio.gather(*(run.child("one", n=n) for n in some)))
            if some.stop < 40:
                run.continue_as_new(first=some.stop, total=total)
            return total

        return agent

    former = coder(40)
    await serve(former)
    run = await mesh.start("many")
    await reaches(run, "stuck")
    assert "issued 41 commands" in (await run.head()).fields["error"]
    assert await whats(run) == ["start", "call", "done"]
    assert begun == []
    assert len(await mesh.runs()) == 1
    former.stop()
    await serve(coder(20))
    await eventually(lambda: former.serving is None, what="the former code is gone")
    assert await run.resume() == "ok"
    assert await run.result(20) == 2 * sum(range(40)) + 2 * 2


@pytest.mark.parametrize("goes_on", [True, False])
async def test_no_signal_or_update_is_lost_while_a_finally_block_delays_continue_as_new(
    mesh: Mesh, serve: Serve, goes_on: bool
) -> None:
    agent = Agent("basket")

    @agent.workflow("basket")
    async def basket(run: Run, items: list[str], first: bool = True) -> list[str]:
        @run.update("add")
        async def add(item: str) -> None:
            await asyncio.sleep(0 if item != "slow" else 0.05)
            items.append(item)

        async def listen() -> None:
            while True:
                items.append(await run.signal("item"))

        listener = asyncio.create_task(listen())
        with suppress(KeyError):
            if first:
                await run.signal("renew")
                try:
                    run.continue_as_new(items=items, first=False)
                finally:
                    await run.signal("left")
                    if not goes_on:
                        raise KeyError
        await run.signal("end")
        listener.cancel()
        return sorted(items)

    slow = ("update add", {"id": "slow", "given": {"item": "slow"}})
    run = await mesh.start("basket", items=[], signals=[("item", "before"), slow, ("renew", None)])
    await serve(agent)
    await eventually(lambda: has(run, "fired"))
    await run.signal("item", "signal")
    updating = asyncio.create_task(run.update("add", item="update", timeout=20))
    await eventually(lambda: has(run, "signal", 5))
    assert "accepted update" not in str(await run.history())
    await run.signal("left")
    await updating
    await run.signal("end")
    assert await run.result(10) == ["before", "signal", *([] if goes_on else ["slow"]), "update"]


async def has(run: RunHandle[Any], what: str, count: int = 1) -> bool:
    return [record["what"] for record in await run.history()].count(what) >= count
