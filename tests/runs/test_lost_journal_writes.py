"""An execution that outlives lost writes commits only to a journal that holds exactly the records that it has read."""

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from tests.support.eventually import eventually
from tests.support.serving import gated, serving


@pytest.mark.parametrize("command", ["timer", "redis"])
async def test_a_late_commit_of_a_lost_claim_is_not_repeated(mesh: Mesh, monkeypatch, command) -> None:
    """The agent claims the run again with the same attempt number, while its first commit is still on its way."""
    agent, commit, sent = Agent("shop"), mesh.journal.commit, []

    @agent.workflow("order")
    async def order(run: Run) -> None:
        await (run.sleep(0.05) if command == "timer" else run.redis(("INCR", run.key("n"))))

    async def delay_the_first(me, one):
        sent.append(one)
        if len(sent) == 1:
            await asyncio.Event().wait()
        if len(sent) == 2:
            await commit(me, sent[0])
        return await commit(me, one)

    monkeypatch.setattr(mesh.journal, "commit", delay_the_first)
    run = await mesh.start("order", id="o")
    async with serving(mesh, agent):
        await eventually(lambda: sent)
        stream = mesh.keys.runs("order", mesh.keys.shard_of("o"))
        await mesh.store.command(
            "HSET", mesh.keys.run("o"), "state", "queued", "attempt", 0, "entry", "9999999999999-0"
        )
        await mesh.store.command("XADD", stream, "9999999999999-0", "id", "o")
        await run.result(30)
    assert sent[0].attempt == sent[1].attempt
    written = [record["what"] for record in await run.history()]
    assert written == ["start", *(["timer", "fired"] if command == "timer" else ["step"]), "end"]


@pytest.mark.parametrize("lost", [1, 2])
@pytest.mark.parametrize("size", [1, 10_000], ids=["announced", "too-long-to-announce"])
async def test_signals_in_the_places_of_lost_records_are_read(mesh: Mesh, lost, size) -> None:
    agent, began, go_on = Agent("shop"), asyncio.Event(), asyncio.Event()

    async def quick() -> None: ...

    async def slow() -> None:
        began.set()
        await go_on.wait()

    @agent.workflow("order")
    async def order(run: Run) -> str:
        for _ in range(lost):
            await run.step(quick)
        await run.step(slow)
        return await run.signal("item")

    async with gated(mesh, agent, go_on):
        run = await mesh.start("order", id="o")
        await began.wait()
        announced = []
        mesh.replies.watch("run o", announced.append)
        await mesh.store.command("LTRIM", mesh.keys.journal("o"), 0, 0)
        for number in range(lost):
            await run.signal("item", str(number) * size)
        await run.signal("item", "last")
        await eventually(lambda: len(announced) > lost)
        go_on.set()
        assert await run.result(30) == "0" * size


async def test_a_lost_signal_between_announced_ones_is_replaced(mesh: Mesh) -> None:
    agent, began, go_on = Agent("shop"), asyncio.Event(), asyncio.Event()

    async def slow() -> None:
        began.set()
        await go_on.wait()

    @agent.workflow("order")
    async def order(run: Run) -> list[str]:
        await run.step(slow)
        return [await run.signal("item") for _ in range(3)]

    async with gated(mesh, agent, go_on):
        run = await mesh.start("order", id="o")
        await began.wait()
        announced = []
        mesh.replies.watch("run o", announced.append)
        for item in ("first", "lost", "second", "third"):
            await run.signal("item", item)
            if item == "lost":
                await mesh.store.command("RPOP", mesh.keys.journal("o"))
        await eventually(lambda: len(announced) >= 4)
        go_on.set()
        assert await run.result(30) == ["first", "second", "third"]
