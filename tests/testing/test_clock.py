"""The test clock skips long waits without making agents look dead."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest
import redis

import streammesh
from streammesh import Agent, Mesh, Retry, Run, TaskContext
from streammesh.agent.liveness.sweep import Sweep
from streammesh.errors import TaskExpired
from streammesh.registry.registry import Card
from streammesh.store.scripts import load_script
from streammesh.sync import Mesh as SyncMesh
from streammesh.testing import clock
from streammesh.testing.clock import MeshClock
from tests.support.eventually import eventually
from tests.support.servers import Server


@pytest.fixture(params=["memory", "server"])
def mesh_url(request: pytest.FixtureRequest, namespace: str) -> str:
    return f"memory://{namespace}" if request.param == "memory" else str(request.getfixturevalue("url"))


def sleeper() -> Agent:
    agent = Agent("sleeper", slots=8)

    @agent.workflow("hibernate")
    async def hibernate(run: Run, naps: int = 1) -> float:
        began = run.now()
        for _ in range(naps):
            await run.sleep(30 * 86_400)
        return (run.now() - began) / timedelta(days=1)

    @agent.capability("echo")
    async def echo(word: str) -> str:
        return word

    @agent.capability("later", retries=1)
    async def later(ctx: TaskContext) -> int:
        if ctx.attempt == 1:
            raise Retry(86_400)
        return ctx.attempt

    return agent


async def test_clock_skips_a_thirty_day_sleep(mesh: Mesh, mesh_clock: MeshClock, serve) -> None:
    await serve(sleeper())
    once, thrice = await mesh.start("hibernate"), await mesh.start("hibernate", naps=3)
    await mesh_clock.advance(days=31)
    assert 30 <= await once.result(30) < 30.1
    assert (await thrice.head()).state == "parked"
    await mesh_clock.advance(days=60)
    assert 90 <= await thrice.result(30) < 90.1


async def test_advancing_the_clock_triggers_delayed_tasks_retries_and_deadlines(
    mesh: Mesh, mesh_clock: MeshClock, serve
) -> None:
    delayed = await mesh.enqueue("echo", {"word": "hello"}, delay=86_400)
    late = await mesh.enqueue("echo", {"word": "late"}, deadline=3600)
    await mesh_clock.jump(hours=2)
    await serve(sleeper())
    again = await mesh.enqueue("later", {})
    with pytest.raises(TaskExpired):
        await late.result(30)
    await mesh_clock.advance(days=2)
    assert await delayed.result(30) == "hello"
    assert await again.result(30) == 2


async def test_agents_survive_a_clock_jump_and_see_the_new_time(mesh: Mesh, mesh_clock: MeshClock, serve) -> None:
    id = await serve(sleeper())
    run = await mesh.start("hibernate")

    async def parked() -> bool:
        return (await run.head()).state == "parked"

    await eventually(parked, what="it sleeps")
    before = await mesh_clock.now()
    assert await mesh_clock.jump(days=40) >= before + timedelta(days=40)
    # Nobody else fires it.
    assert await run.result(10) >= 40
    agents = await mesh.agents()
    assert [agent.id for agent in agents] == [id]
    assert agents[0].age < 60
    members = await mesh.store.command("XRANGE", mesh.keys.members, "-", "+")
    assert "died" not in str(members)


async def test_run_sleeps_again_after_continue_as_new(mesh: Mesh, mesh_clock: MeshClock, serve) -> None:
    agent = Agent("watch")

    @agent.workflow("daily")
    async def daily(run: Run, day: int = 0) -> None:
        await run.sleep(86_400)
        run.continue_as_new(day=day + 1)

    await serve(agent)
    run = await mesh.start("daily")

    async def asleep() -> bool:
        return (await run.head()).state == "parked"

    await eventually(asleep, what="it sleeps")
    await mesh_clock.advance(days=1, hours=1)

    async def sleeps_again() -> bool:
        return (await run.history())[0]["input"] != {} and await asleep()

    await eventually(sleeps_again, what="it sleeps again")
    assert (await run.history())[0]["input"] == {"day": 1}


async def test_moving_the_test_clock_does_not_make_agents_look_late_or_dead(mesh: Mesh, mesh_clock: MeshClock) -> None:
    sweep = Sweep(mesh.store, mesh.keys, mesh.registry, 30.0)
    # Of an agent that does not beat meanwhile: what is looked at is what the move itself does.
    id, _ = await mesh.registry.join(Card("still", "boot", 30.0, (), {"state": "ready"}))
    await sweep.find_dead()
    await sweep.shard(0, [], [])
    await mesh_clock.jump(days=40)
    assert [(one.id, one.age < 10) for one in await mesh.agents()] == [(id, True)]
    await sweep.find_dead()
    await sweep.shard(0, [], [])
    # After a gap nothing would be taken from the dead for a lease.
    assert await mesh.store.command("HGET", f"{mesh.keys.prefix()}sweep", "grace") is None
    assert (await mesh.registry.expire()).dead == ()


async def test_clock_cannot_move_backward(mesh_clock: MeshClock) -> None:
    with pytest.raises(ValueError, match="forward only"):
        await mesh_clock.advance(days=-1)


async def test_client_that_connects_later_sees_the_moved_clock(mesh: Mesh, mesh_clock: MeshClock) -> None:
    await mesh_clock.jump(days=365)
    async with Mesh.connect(mesh.url, namespace=mesh.namespace) as other:
        assert other.store.movable
        assert abs(await other.status.now_ms() / 1000 - (await mesh_clock.now()).timestamp()) < 5
        task = await other.enqueue("echo", {"word": "x"})
        assert (await task.record()).fields["enqueued_at"] > (await mesh_clock.now() - timedelta(days=1)).isoformat()
        await task.cancel()


def test_sync_client_can_move_the_clock(namespace: str, url: str) -> None:
    with SyncMesh.connect(url, namespace=namespace) as mesh:
        clock = mesh.wait(MeshClock.take)
        task = mesh.enqueue("echo", {"word": "x"}, delay=86_400)
        mesh.wait(lambda m: clock.jump(days=2))
        assert mesh.wait(lambda m: m.timers.fire()).count == 1
        task.cancel()


async def test_mesh_without_a_test_clock_never_reads_the_clock_key(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        assert not mesh.store.movable
        await mesh.store.command("SET", mesh.keys.clock(), 10**12)
        near = await mesh.status.now_ms()
        assert (await mesh.schedules._read_fields("none"))[0] - near < 60_000
        await mesh.store.command("DEL", mesh.keys.clock())
    assert "TAG .. 'clock'" not in load_script("due_fire").text


async def test_clock_advances_even_if_a_handler_is_still_running(mesh: Mesh, mesh_clock: MeshClock, serve) -> None:
    agent, go = sleeper(), asyncio.Event()

    @agent.capability("stubborn")
    async def stubborn() -> None:
        await go.wait()

    await serve(agent)
    task = await mesh.enqueue("stubborn")
    begun = await mesh_clock.now()
    assert await mesh_clock.advance(days=1, patience=0.05) - begun >= timedelta(days=1)
    go.set()
    await task.result(30)


async def test_advancing_the_clock_past_the_deadline_closes_a_vote(mesh: Mesh, mesh_clock: MeshClock, serve) -> None:
    agent, go = Agent("sleepy", grace=0.1), asyncio.Event()

    @agent.votes()
    async def silent(ballot: object) -> None:
        await go.wait()

    await serve(agent)
    asked = asyncio.create_task(
        mesh.vote("tea or coffee?", ["tea", "coffee"], voters=["sleepy"], deadline=86_400, id="v")
    )

    async def is_open() -> bool:
        return bool(await mesh.votes.listed())

    await eventually(is_open, what="the vote is open")
    await mesh_clock.advance(days=2, patience=0.5)
    assert (await asyncio.wait_for(asked, 30)).reason == "deadline"
    go.set()


@pytest.mark.parametrize("movable", [False, True])
def test_every_script_loads_with_the_test_clock_enabled(each_server: Server, movable: bool) -> None:
    """A Lua function has at most 200 local variables, and those of the shared files and of the clock are among them."""
    with redis.Redis.from_url(each_server.url) as client:
        for path in (Path(streammesh.__file__).parent / "lua").glob("*.lua"):
            client.script_load(load_script(path.stem, movable=movable).text)


async def test_advance_raises_if_a_schedule_fires_too_often(
    mesh: Mesh,
    mesh_clock: MeshClock,
    serve,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(clock, "MAX_ADVANCE_STEPS", 3)
    await serve(sleeper())
    await mesh.schedule("tick", every=1, task="echo", input={"word": "tick"})
    with pytest.raises(RuntimeError, match=r"3 clock moves with 23:59:5.* is 'schedule tick'.* jump\("):
        await mesh_clock.advance(days=1)
    await mesh_clock.advance(seconds=2)


async def test_scheduled_at_of_a_catch_up_run_or_task_is_the_time_of_the_missed_occurrence(
    mesh: Mesh, mesh_clock: MeshClock, serve
) -> None:
    agent = Agent("accounts")

    @agent.workflow("nightly")
    async def nightly(run: Run) -> str:
        await run.sleep(0.01)
        return f"{run.scheduled_at:%Y-%m-%d}"

    @agent.capability("count")
    async def count(ctx: TaskContext) -> str:
        return f"{ctx.scheduled_at:%Y-%m-%d}"

    await mesh.schedule("runs", cron="0 2 * * *", workflow="nightly", missed="all", overlap="allow")
    await mesh.schedule("tasks", cron="0 2 * * *", task="count", missed="all", overlap="allow")
    began = await mesh_clock.now()
    await mesh_clock.jump(days=3)
    await serve(agent)
    days = sorted(f"{began + timedelta(days=n):%Y-%m-%d}" for n in range(1, 4 if began.hour >= 2 else 3))

    async def runs() -> bool:
        return len(await mesh.runs("succeeded")) >= len(days)

    await eventually(runs)
    found = [await mesh.run(one.id).result(30) for one in await mesh.runs("succeeded")]
    assert set(days) <= set(found)
    assert len(set(found)) == len(found)
    fork = await mesh.run((await mesh.runs("succeeded"))[0].id).fork("timer.0")
    assert await fork.result(30) in found
    tasks = [await mesh.task(one.id).result(30) for one in await mesh.tasks(capability="count")]
    assert sorted(tasks) == sorted(found)
