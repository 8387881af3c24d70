"""A cancelled run that no agent has claimed ends immediately. A run that has done anything gets its cleanup."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from itertools import product
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.agent.lifecycle import AgentRuntime
from streammesh.errors import RunCancelled
from streammesh.testing import MeshClock, assert_replays, run_until_idle, working
from tests.support.eventually import eventually
from tests.support.library import reaches, waits_for

pytestmark = [pytest.mark.parametrize("mesh", [4], indirect=True), pytest.mark.leaves_work]
HOUR = 3600


class Shop:
    """`back` has the workflows that take a lock, and `front` has those that start them."""

    def __init__(self) -> None:
        self.log: list[tuple[str, str]] = []
        self.broken = False
        self.front, self.back = Agent("front"), Agent("back")
        self.back.limit("desk", concurrency=1, each="key")

        async def note(id: str, what: str) -> None:
            if self.broken and what in ("work", "check"):
                raise ValueError("broken")
            self.log.append((id, what))

        async def guarded(run: Run, locked: bool = False) -> None:
            try:
                if not locked:
                    await run.step(note, run.id, "lock")
                await run.step(note, run.id, "work")
                await run.signal("go")
            except asyncio.CancelledError:
                await run.step(note, run.id, "unlock")
                raise

        self.back.workflow("guarded")(guarded)

        @self.back.workflow("limited", limits=["desk"])
        async def limited(run: Run, locked: bool = False) -> None:
            await guarded(run, locked)

        @self.front.workflow("mover")
        async def mover(run: Run) -> None:
            await run.step(note, run.id, "lock")
            run.continue_as_new(limited, locked=True)

        @self.front.workflow("parent")
        async def parent(run: Run, workflow: str) -> None:
            await run.child(workflow, id="child")

        @self.front.workflow("failing")
        async def failing(run: Run, in_saga: bool) -> None:
            async def check() -> None:
                await run.signal("check")
                await run.step(note, run.id, "check")

            async def both() -> None:
                async with asyncio.TaskGroup() as group:
                    group.create_task(run.child("guarded", id="child"))
                    group.create_task(check())

            async with run.saga() if in_saga else nullcontext():
                await both()

    async def idle(self, mesh: Mesh) -> None:
        await run_until_idle(mesh, self.front, self.back, timers=False)

    def did(self, id: str) -> list[str]:
        return [what for run, what in self.log if run == id]


async def assert_never_began(run: RunHandle[Any], by: str) -> None:
    with pytest.raises(RunCancelled, match=f"cancelled by {by} before it began"):
        await run.result(30)


async def test_an_unclaimed_run_ends_wherever_it_waits_and_whoever_cancels_it(mesh: Mesh) -> None:
    shop, ended = Shop(), []
    await mesh.start("limited", {}, id="busy:holder", key="busy")
    await shop.idle(mesh)
    async with working(mesh, shop.front):
        for workflow, paused, by in product(("guarded", "limited"), (False, True), ("client", "delay", "its parent")):
            id = f"busy:{len(ended)}"
            if by == "its parent":
                target = await mesh.start("parent", {"workflow": workflow}, id=id, key="busy")
                await reaches(target, "parked")
                run = mesh.run(f"{id}:child")
            else:
                target = run = await mesh.start(workflow, {}, id=id, key="busy", delay=HOUR if by == "delay" else None)
            if paused:
                await run.pause()
            assert await target.cancel(by=by) == "ok"
            await assert_never_began(run, by)
            assert await run.cancel() == "closed"
            ended.append(run)
    await mesh.run("busy:holder").signal("go")
    await shop.idle(mesh)
    assert {id for id, _ in shop.log} == {"busy:holder"}
    for run in ended:
        assert_replays(shop.back, await run.history(), id=run.id)


async def test_a_schedule_and_a_deadline_end_an_unclaimed_run(mesh: Mesh, mesh_clock: MeshClock) -> None:
    shop = Shop()
    schedule = await mesh.schedule("hourly", workflow="guarded", every=HOUR, overlap="replace")
    first = await schedule.run_now()
    async with working(mesh, shop.front):
        await mesh_clock.jump(seconds=HOUR)
        await assert_never_began(mesh.run(first), ".*, which takes its place")
    paused, resumed = [await mesh.start("guarded", deadline=0.001) for _ in range(2)]
    for action in (paused.pause, resumed.pause, resumed.resume):
        await action()
    await shop.idle(mesh)
    for run in (paused, resumed):
        await assert_never_began(run, "its deadline")
    assert not any(map(shop.did, (first, paused.id, resumed.id)))


async def test_a_vote_ends_the_unclaimed_run_of_its_role(mesh: Mesh) -> None:
    agent, asked = Agent("judge"), []
    agent.limit("seat", concurrency=1, each="key")

    @agent.on("assess", limits=["seat"])
    async def assess(run: Run, request: object) -> None:
        asked.append(run.id)
        await run.signal("go")

    @agent.workflow("ask")
    async def ask(run: Run) -> None:
        await run.collect("assess", roles=["judge"])

    runs = []
    for id in ("deal:1", "deal:2"):
        runs.append(await mesh.start("ask", {}, id=id, key="deal"))
        await run_until_idle(mesh, agent, timers=False)
    (waiting,) = [run for run in await mesh.runs(workflow="streammesh.judge.on.assess") if run.id not in asked]
    await runs[1].terminate()
    assert (await mesh.run(waiting.id).head()).state == "cancelled"
    await assert_never_began(mesh.run(waiting.id), "its parent")


async def test_a_replacement_has_not_begun(mesh: Mesh) -> None:
    await mesh.start("guarded", id="order")
    await Shop().idle(mesh)
    run = await mesh.start("guarded", id="order", on_conflict="replace")
    await run.pause()
    await run.cancel()
    await assert_never_began(run, "client")


@pytest.mark.parametrize("in_line", [False, True])
async def test_a_run_that_has_done_anything_gets_its_cleanup(mesh: Mesh, in_line: bool) -> None:
    shop = Shop()
    shop.broken = True
    retried = await mesh.start("limited", {}, id="busy:retried", key="busy")
    await shop.idle(mesh)
    shop.broken = False
    if in_line:
        await mesh.start("limited", {}, id="busy:holder", key="busy")
        await shop.idle(mesh)
    moved = await mesh.start("mover", {}, id="busy:moved", key="busy")
    async with working(mesh, shop.front):
        await eventually(lambda: _has_moved(moved))
    failed = [record["path"] for record in await retried.history() if record["what"] == "step"][-1]
    fork = await retried.fork(failed, id="busy:fork")
    await retried.retry()
    await fork.pause()
    runs = retried, fork, moved
    for run in runs:
        await run.cancel()
        assert not (await run.head()).state.final
    await fork.resume()
    if in_line:
        await mesh.run("busy:holder").signal("go")
    await shop.idle(mesh)
    assert [((await run.head()).state, shop.did(run.id)[-1]) for run in runs] == [("cancelled", "unlock")] * 3


async def _has_moved(run: RunHandle[Any]) -> bool:
    return "moved_from" in (await run.head()).fields


@pytest.mark.parametrize("in_saga", [False, True])
async def test_a_retried_parent_starts_the_child_that_never_began(mesh: Mesh, in_saga: bool) -> None:
    shop = Shop()
    shop.broken = True
    run, child = await mesh.start("failing", id="p", in_saga=in_saga), mesh.run("p:child")
    async with working(mesh, shop.front):
        await waits_for(run, "check")
        await run.signal("check")
        for broken in (True, False):
            await reaches(run, "failed")
            await assert_never_began(child, "its parent")
            shop.broken = broken
            await run.retry()
    await shop.idle(mesh)
    await child.signal("go")
    await shop.idle(mesh)
    assert (await run.result(0), shop.did(child.id)) == (None, ["lock", "work"])


async def test_a_run_that_ends_without_its_agent_stops_its_step(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    # Otherwise the next heartbeat would stop the step.
    monkeypatch.setattr(AgentRuntime, "_stop_lost", lambda *_: None)
    agent, running = Agent("mailer"), set[str]()

    async def send(id: str) -> None:
        running.add(id)
        try:
            await asyncio.Event().wait()
        finally:
            running.remove(id)

    @agent.workflow("campaign")
    async def campaign(run: Run) -> None:
        # The second step begins after the commit that would notice the end of the run.
        await run.step(str, "first")
        await run.sleep(0.01)
        await run.step(send, run.id)

    async def pause_and_terminate(id: str) -> None:
        await mesh.run(id).pause()
        await mesh.run(id).terminate()

    async with working(mesh, agent):
        for end in (
            lambda id: mesh.run(id).terminate(),
            lambda id: mesh.erase(runs=[id]),
            lambda id: mesh.start("campaign", id=id, version=2, on_conflict="replace"),
            pause_and_terminate,
        ):
            run = await mesh.start("campaign")
            await eventually(lambda: running)
            await end(run.id)
            await eventually(lambda: not running, 10)
