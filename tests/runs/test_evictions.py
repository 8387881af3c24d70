"""If an activation is evicted during an await, its `finally` blocks take effect once, when the run resumes."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent.runs.run_activation import RunActivation
from tests.support.eventually import eventually
from tests.support.serving import gated

pytestmark = pytest.mark.anyio


class Clerk:
    """An agent whose workflow waits in a `try`, and has all sorts of things to do in its `finally`."""

    def __init__(self, name: str = "clerk", grace: float = 30.0) -> None:
        self.agent = Agent(name, grace=grace)
        self.deeds: Counter[str] = Counter()
        self.going, self.gate = asyncio.Event(), asyncio.Event()

        def deed(what: str) -> str:
            self.deeds[what] += 1
            return what

        async def hold() -> None:
            self.deeds["held"] += 1
            self.going.set()
            await self.gate.wait()

        @self.agent.capability("clean")
        async def clean() -> str:
            return deed("cleaned by a task")

        @self.agent.workflow("leaf")
        async def leaf(run: Run) -> str:
            return await run.step(deed, "cleaned by a child")

        @self.agent.workflow("careful")
        async def careful(run: Run, holds: bool = False) -> list[Any]:
            said: list[Any] = []
            try:
                try:
                    async with asyncio.TaskGroup() as group:
                        waiting = group.create_task(run.signal("go"))
                        if holds:
                            group.create_task(run.step(hold))
                    said.append(waiting.result())
                finally:
                    run.set_status(inner="left")
                    said.append(await run.step(deed, "cleaned by a step"))
                    said.append(await run.call("clean"))
            except BaseException as error:
                said.append(type(error).__name__)
                raise
            finally:
                said.append((await run.redis(("INCR", run.key("n"))))[0])
                said.append(await run.child("leaf"))
            return said

    def serving(self, mesh: Mesh) -> AbstractAsyncContextManager[None]:
        return gated(mesh, self.agent, self.gate)


ALL = ["told", "cleaned by a step", "cleaned by a task", 1, "cleaned by a child"]
ONCE = {"cleaned by a step": 1, "cleaned by a task": 1, "cleaned by a child": 1}


async def untouched(mesh: Mesh, records: int = 1) -> None:
    """The run is where it was: nothing of any `finally` is in the journal, in motion, or anywhere else."""
    run = mesh.run("r")
    head = await run.head()
    assert (await run.status(), head.open) == ({}, {})
    assert len(await run.history()) == records
    assert await mesh.store.command("EXISTS", mesh.keys.user("n"), mesh.keys.due()) == 0
    for stream in (mesh.keys.tasks("clean"), mesh.keys.runs("leaf")):
        assert await mesh.store.command("XLEN", stream) == 0


@pytest.fixture
def closed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The runs whose activations were let go of."""
    ids: list[str] = []
    close = RunActivation.close

    def counted(self: RunActivation) -> None:
        close(self)
        ids.append(self._id)

    monkeypatch.setattr(RunActivation, "close", counted)
    return ids


async def test_finally_block_runs_once_after_parking_during_an_await(
    url: str, namespace: str, closed: list[str]
) -> None:
    """The run parks, wakes spuriously and parks again. The `finally` block runs once, when the await ends."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        clerk = Clerk()
        async with clerk.serving(mesh):
            run = await mesh.start("careful", id="r")
            for turn in range(3):
                await eventually(lambda turn=turn: closed.count("r") == turn + 1, timeout=10)  # type: ignore[misc]
                assert (await run.head()).state == "parked"
                await untouched(mesh, records=1 + turn)
                assert clerk.deeds == {}
                if turn < 2:
                    await run.signal("something else", turn)
            await run.signal("go", "told")
            assert await run.result(10) == ALL
            assert clerk.deeds == ONCE
            assert await mesh.store.command("GET", mesh.keys.user("n")) == "1"


async def test_finally_block_runs_once_after_a_drain_during_a_step(url: str, namespace: str, closed: list[str]) -> None:
    """The grace period ends before the step does. Another agent continues the run and restarts the step."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        first, second = Clerk("first", grace=0.1), Clerk("second")
        async with first.serving(mesh):
            run = await mesh.start("careful", id="r", holds=True)
            await asyncio.wait_for(first.going.wait(), 30)
            first.agent.stop()
            await eventually(lambda: "r" in closed, timeout=30)
            await untouched(mesh)
        assert first.deeds == {"held": 1}
        async with second.serving(mesh):
            await asyncio.wait_for(second.going.wait(), 30)
            await untouched(mesh)
            second.gate.set()
            await run.signal("go", "told")
            assert await run.result(30) == ALL
        assert (first.deeds, second.deeds) == ({"held": 1}, ONCE | {"held": 1})


@pytest.mark.parametrize("verb", ["pause", "terminate"])
async def test_pausing_or_terminating_a_run_does_not_execute_the_steps_in_its_finally_block(
    url: str, namespace: str, closed: list[str], verb: str
) -> None:
    """Commands from the evicted activation's `finally` block are dropped. A pause keeps the running step."""
    async with Mesh.connect(url, namespace=namespace) as mesh:
        clerk = Clerk()
        async with clerk.serving(mesh):
            run = await mesh.start("careful", id="r", holds=True)
            await asyncio.wait_for(clerk.going.wait(), 10)
            await getattr(run, verb)()
            clerk.gate.set()
            await eventually(lambda: "r" in closed, timeout=10)
            await untouched(mesh, records=2)
            assert clerk.deeds == {"held": 1}
            if verb == "pause":
                await run.resume()
                await run.signal("go", "told")
                assert await run.result(10) == ALL
                assert clerk.deeds == ONCE | {"held": 1}
