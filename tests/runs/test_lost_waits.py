"""Runs recover when the task, timer or child that they wait for is deleted or lost."""

from __future__ import annotations

import asyncio

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.runs.run_explain import RunExplainer
from streammesh.runs.lost_waits import KEYS_PER_CHECK, LostWaits
from streammesh.testing.until_idle import working
from tests.support.eventually import eventually
from tests.support.library import reaches

pytestmark = pytest.mark.anyio


def waiter() -> Agent:
    agent = Agent("waiter")

    @agent.workflow("kid")
    async def kid(run: Run) -> None:
        await run.signal("never")

    @agent.workflow("waits")
    async def waits(run: Run, what: str, seconds: float = 1) -> str:
        try:
            match what:
                case "task":
                    await run.call("nobody")
                case "timer":
                    await run.sleep(seconds)
                case "child":
                    await run.child("kid")
                case "wake":
                    await run.signal("go")
        except Exception as error:
            return str(error)
        return "ended"

    return agent


async def delete(mesh: Mesh, what: str) -> None:
    """Delete by hand the thing that a run waits for."""
    head = await mesh.run(what).head()
    (target,) = head.open.values()
    kind, _, rest = target.partition(" ")
    name = rest.partition(" ")[0]
    match kind:
        case "timer":
            await mesh.store.command(
                "ZREM", mesh.keys.due(mesh.keys.shard_of(what)), f"run {what} {next(iter(head.open))}"
            )
        case "task":
            await mesh.store.command("DEL", mesh.keys.task(name))
        case "child":
            await mesh.store.command("DEL", mesh.keys.run(name))


async def mended(mesh: Mesh) -> list[tuple[str, str]]:
    """The waits that are mended while all of the server is looked through, however much others keep there."""
    audit, found = LostWaits(mesh.store, mesh.keys), []
    looks = 2 * (int(await mesh.store.command("DBSIZE")) // KEYS_PER_CHECK + 2)
    for shard in range(mesh.keys.shards):
        for _ in range(looks):
            found += await audit.repair(shard, [], 0.0)
    return found


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.full
async def test_run_waiting_for_a_deleted_task_timer_or_child_is_detected_and_resumed(
    url: str, namespace: str, shards: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.liveness.maintenance.AUDIT_INTERVAL_S", 1e9)
    async with Mesh.connect(url, namespace=namespace, shards=shards) as mesh:
        agent = waiter()
        working = asyncio.create_task(agent.serve(mesh))
        kinds = ["task", "timer", "child"]
        runs = [await mesh.start("waits", id=kind, what=kind, seconds=5) for kind in kinds]

        async def parked() -> bool:
            heads = [await run.head() for run in runs]
            return all(head.state == "parked" and head.open for head in heads)

        await eventually(parked)
        agent.stop()
        await working
        audit = LostWaits(mesh.store, mesh.keys)

        assert await mended(mesh) == []
        assert await audit.lost(await audit.parked()) == {}
        for kind in kinds:
            await delete(mesh, kind)
        found = await audit.lost(await audit.parked())
        assert sorted(found) == sorted(kinds)
        findings = [one.text for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "lost waits"]
        assert len(findings) == len(kinds)
        causes = RunExplainer(mesh.store, mesh.keys)
        assert {(await causes.explain(kind)).word for kind in kinds} == {"lost"}
        assert sorted({run for run, _ in await mended(mesh)}) == sorted(kinds)
        assert await mended(mesh) == []
        for kind in ("vote", "auction"):
            child = mesh.keys.run("timer")
            await mesh.store.command("HSET", child, "state", "parked", f"open {kind}.0", f"{kind} gone")
            assert await audit.lost([await mesh.run("timer").head()]) == {"timer": [f"{kind} gone"]}
            assert [what for _, what in await mended(mesh)] == [
                f"step {kind}.0 waited for {kind} gone, which no longer exists"
            ]

        again = waiter()
        working = asyncio.create_task(again.serve(mesh))
        for run in runs:
            said = await run.result(20)
            assert said == "ended" if run.id == "timer" else "no longer exists" in said
        again.stop()
        await working


async def test_run_whose_queue_entry_was_deleted_is_queued_again(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        run = await mesh.start("waits", id="wake", what="wake")
        await mesh.store.command("DEL", mesh.keys.runs("waits"))
        assert [run for run, _ in await mended(mesh)] == ["wake"]
        assert await mended(mesh) == []
        agent = waiter()
        working = asyncio.create_task(agent.serve(mesh))
        await run.signal("go")
        assert await run.result(10) == "ended"
        agent.stop()
        await working


async def test_agent_automatically_resumes_a_run_that_waits_for_a_deleted_task(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.liveness.maintenance.AUDIT_INTERVAL_S", 0.1)
    monkeypatch.setattr("streammesh.runs.lost_waits.CHECK_INTERVAL_S", 0.0)
    async with Mesh.connect(url, namespace=namespace) as mesh:
        agent = waiter()
        working = asyncio.create_task(agent.serve(mesh))
        run = await mesh.start("waits", id="task", what="task")

        async def waits() -> bool:
            return bool((await run.head()).open)

        await eventually(waits)
        await delete(mesh, "task")
        assert "no longer exists" in await run.result(20)
        agent.stop()
        await working


async def test_deadlocked_run_with_a_deadline_stays_parked_and_is_reported_with_its_source_line(
    url: str, namespace: str
) -> None:
    agent = Agent("waiter")

    @agent.workflow("waits")
    async def waits(run: Run, what: str) -> None:
        event = asyncio.Event()
        match what:
            case "event":
                await event.wait()
            case "child":
                await run.child("waits", what="signal", wait=False)
                await event.wait()
            case "timer":
                asyncio.get_running_loop().call_later(600, event.set)
                await event.wait()
            case "task":
                async with asyncio.TaskGroup() as group:
                    group.create_task(event.wait())
                    await run.signal("go")
                    event.set()
            case "signal":
                await run.signal("go")

    line = waits.__code__.co_firstlineno  # type: ignore[attr-defined]
    kinds = {"event": "idle", "child": "idle", "timer": "timer", "task": "signal", "signal": "signal"}
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent):
        runs = [await mesh.start("waits", what=kind, id=kind, deadline=3600) for kind in kinds]

        async def parked() -> bool:
            return all([(await run.head()).state == "parked" for run in runs])

        await eventually(parked)
        causes = [await RunExplainer(mesh.store, mesh.keys).explain(kind) for kind in kinds]
        assert [cause.word for cause in causes] == list(kinds.values())
        found = [one.text for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "idle runs"]
        assert len(found) == 2
        for cause, at in zip(causes, (5, 8), strict=False):
            assert f"[{__file__}:{line + at}]" in cause.text
            assert any(f"run {cause.id} waits" in text and f"[{__file__}:{line + at}]" in text for text in found)
        for run in runs:
            await run.terminate()


@pytest.mark.parametrize("cancelled", ["directly", "by its parent"])
async def test_run_that_nothing_can_wake_is_stuck_and_logged_but_handles_its_cancellation(
    mesh: Mesh, caplog: pytest.LogCaptureFixture, cancelled: str
) -> None:
    agent, released = Agent("waiter"), []

    @agent.workflow("waits")
    async def waits(run: Run) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await run.step(released.append, 1)

    @agent.workflow("parent")
    async def parent(run: Run) -> None:
        await run.child("waits", id="child")

    async with working(mesh, agent):
        handle, child = await mesh.start("parent", id="parent"), mesh.run("parent:child")
        await eventually(lambda: "run=parent:child is stuck: nothing can wake" in caplog.text)
        head = await child.head()
        assert (head.state, f"[{__file__}:" in head.fields["error"]) == ("stuck", True)
        await (child if cancelled == "directly" else handle).cancel()
        await reaches(child, "cancelled")
    assert released == [1]
    assert not [one for one in await examine_mesh(mesh.store, mesh.keys) if one.subject == "stuck runs"]


@pytest.mark.parametrize("lost", ["entry", "time"])
async def test_step_fails_if_the_queue_entry_of_its_task_was_lost_unless_the_task_is_delayed(
    mesh: Mesh, lost: str
) -> None:
    run, agent = await mesh.start("waits", id="task", what="task"), waiter()
    async with working(mesh, agent):
        (target,) = await eventually(lambda: open_ones(mesh))
        id = target.removeprefix("task ")
        if lost == "time":
            await mesh.store.command("HSET", mesh.keys.task(id), "state", "delayed", "due", 1)
        await mesh.store.command("XTRIM", mesh.keys.tasks("nobody"), "MAXLEN", 0)
        await mended(mesh)
        if lost == "time":
            await eventually(lambda: mesh.store.command("XLEN", mesh.keys.tasks("nobody")))
            assert await mended(mesh) == []
            await run.terminate()
        else:
            assert "the stream entry no longer exists" in await run.result(20)


async def open_ones(mesh: Mesh) -> list[str]:
    head = await mesh.run("task").head()
    return [*head.open.values()] if head.state == "parked" else []
