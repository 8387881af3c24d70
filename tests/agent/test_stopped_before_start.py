"""Work that is stopped after its claim but before it starts is settled, and its slot is released."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest

from streammesh import Agent, Mesh, Message, Run
from streammesh.agent.claiming.claimed_entry import Claim
from streammesh.agent.claiming.slots import Slots
from streammesh.errors import TaskCancelled
from streammesh.handlers import batch
from streammesh.testing import working
from tests.support.eventually import eventually

pytestmark = pytest.mark.anyio


def stop_the_next(monkeypatch: pytest.MonkeyPatch, why: str) -> list[Slots]:
    """Stop the next claim in the turn in which it begins; the list gets its slots."""
    begin, found = Slots.begin, list[Slots]()

    def begin_and_stop(slots: Slots, claim: Claim, *rest: Any) -> None:
        begin(slots, claim, *rest)
        if not found:
            found.append(slots)
            slots.stop(claim, why)

    monkeypatch.setattr(Slots, "begin", begin_and_stop)
    return found


@pytest.mark.parametrize("why", ["cancel", "release", "lost"])
@pytest.mark.parametrize("kind", ["async", "thread", "batch", "run", "message"])
async def test_work_stopped_before_it_starts_releases_its_slot(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, kind: str, why: str
) -> None:
    agent, begun = Agent("shop", slots=1), list[str]()

    async def inline() -> None:
        begun.append("async")

    async def many(rows: list[dict[str, int]]) -> list[int]:
        begun.append("batch")
        return [1] * len(rows)

    async def flow(run: Run) -> None: ...

    async def message(_: Message) -> None:
        await asyncio.sleep(0)

    agent.capability("async")(inline)
    agent.capability("thread")(lambda: begun.append("thread"))
    agent.batch("batch", size=1)(many)
    agent.workflow("run")(flow)
    agent.on("message")(message)
    async with working(mesh, agent):
        found = stop_the_next(monkeypatch, why)
        send: Any = {"message": partial(mesh.send, "shop"), "run": mesh.start}.get(kind, mesh.enqueue)
        handle = await send(kind)
        await eventually(lambda: found and found[0].free == found[0].count)
        if kind != "message" and why == "release":
            await handle.result(10)
        elif kind not in ("message", "run") and why == "cancel":
            with pytest.raises(TaskCancelled):
                await handle.result(10)
            assert begun == []


async def test_batch_call_cancelled_before_it_starts_releases_its_concurrency_slot(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, begin, stopped = Agent("shop"), batch._Gatherer._schedule, list[object]()

    def let_and_give_up(gatherer: Any, group: Any) -> None:
        begin(gatherer, group)
        if not stopped:
            stopped.append(group)
            group.items[0].result.set_result(b"0")
            gatherer._give_up(group, group.work)

    @agent.batch("count", size=1, at_once=1)
    async def count(rows: list[dict[str, int]]) -> list[int]:
        return [1] * len(rows)

    monkeypatch.setattr(batch._Gatherer, "_schedule", let_and_give_up)
    async with working(mesh, agent):
        assert [await mesh.call("count", timeout=10) for _ in range(2)] == [0, 1]
