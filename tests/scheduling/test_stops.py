"""A schedule that was deleted from the code stops, and a rollback revives it."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent import live_declarations
from streammesh.scheduling.record import ScheduleRecord
from streammesh.scheduling.stops import Stops
from streammesh.testing import run_until_idle, working
from tests.cli.conftest import Cli
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.serving import evict

pytestmark = [pytest.mark.parametrize("mesh", [4], indirect=True), pytest.mark.leaves_work]

DAY_MS = 86_400_000
OLD = """
import sys
from streammesh import Agent
agent = Agent("billing")
agent.every(days=1)(agent.capability("remind")(lambda: None))
agent.run(sys.argv[1], namespace=sys.argv[2])
"""


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_declarations, "TICK", 0.02)
    monkeypatch.setattr(live_declarations, "SETTLE", 0.1)


def release(name: str = "billing", target: str = "remind", *, workflow: bool = False, **terms: Any) -> Agent:
    """With ``terms``, the agent declares a schedule."""
    agent = Agent(name)

    async def remind(run: Run) -> None: ...

    function = agent.workflow(target, version=2)(remind) if workflow else agent.capability(target)(lambda: None)
    if terms:
        agent.every(**terms)(function)
    return agent


async def record(mesh: Mesh) -> ScheduleRecord:
    return await mesh.schedules.named("remind").record()


async def reaches(mesh: Mesh, state: str, fired: int = 0) -> None:
    async def reached() -> bool:
        now = await record(mesh)
        assert (now.state, now.fired) == (state, fired)
        return True

    await eventually(reached)


async def a_day_passes(mesh: Mesh) -> None:
    """Move the schedule and its timer into the past."""
    script = """
    for _, field in ipairs({'anchor', 'next', 'stopped'}) do
      if redis.call('HEXISTS', KEYS[1], field) == 1 then redis.call('HINCRBY', KEYS[1], field, ARGV[1]) end
    end
    redis.call('ZADD', KEYS[2], 'XX', 'INCR', ARGV[1], 'schedule remind')
    """
    await mesh.store.command("EVAL", script, 2, mesh.keys.schedule("remind"), due_key(mesh), -DAY_MS)


def due_key(mesh: Mesh) -> str:
    return mesh.keys.due(mesh.keys.shard_of("remind"))


async def events(mesh: Mesh) -> list[str]:
    entries = await mesh.store.command("XRANGE", f"{mesh.keys.prefix(mesh.keys.shard_of('remind'))}events", "-", "+")
    return [word for _, flat in entries for word in flat if word in ("schedule.stopped", "schedule.revived")]


async def stopped(mesh: Mesh, **terms: Any) -> None:
    await run_until_idle(mesh, release(days=1, **terms))
    async with working(mesh, release()):
        await reaches(mesh, "stopped")


@pytest.mark.parametrize("workflow", [False, True])
async def test_schedule_stops_when_the_rollout_ends_and_a_rollback_revives_it(
    mesh: Mesh, workflow: bool, caplog: pytest.LogCaptureFixture
) -> None:
    old = release(workflow=workflow, days=1)
    async with working(mesh, old), working(mesh, release(workflow=workflow)):
        await a_day_passes(mesh)
        await mesh.schedules.fire("remind", lambda _: True)
        await reaches(mesh, "active", 1)
        old.stop()
        await reaches(mesh, "stopped", 1)
    assert (await record(mesh)).next_at is None
    assert caplog.text.count("schedule remind has stopped") == 1
    # Its service is scaled to zero, and another one handles the timer.
    await a_day_passes(mesh)
    await run_until_idle(mesh, release("shop", "sell"))
    await reaches(mesh, "stopped", 1)
    assert float(await mesh.store.command("ZSCORE", due_key(mesh), "schedule remind")) > await mesh.status.now_ms()
    async with working(mesh, release(workflow=workflow, days=1)):
        await reaches(mesh, "active", 2)
    assert await events(mesh) == ["schedule.stopped", "schedule.revived"]


@pytest.mark.parametrize(("missed", "fired"), [("latest", 1), ("all", 3)])
async def test_revived_schedule_catches_up_by_its_policy(mesh: Mesh, missed: str, fired: int) -> None:
    await stopped(mesh, missed=missed, overlap="allow")
    for _ in range(3):
        await a_day_passes(mesh)
        await mesh.schedules.fire("remind")
    await reaches(mesh, "stopped")
    await run_until_idle(mesh, release(days=1, missed=missed, overlap="allow"))
    await reaches(mesh, "active", fired)


@pytest.mark.parametrize(
    ("name", "target", "state"),
    [("billing", "remind", "stopped"), ("billing", "sell", "active"), ("shop", "remind", "active")],
)
async def test_only_its_own_service_stops_an_overdue_schedule(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, name: str, target: str, state: str
) -> None:
    # A burst agent exits before its first check.
    monkeypatch.setattr(live_declarations, "TICK", 3600)
    await run_until_idle(mesh, release(days=1))
    await a_day_passes(mesh)
    async with working(mesh, release(name, target)):
        await reaches(mesh, state, int(state == "active"))
        removed = await asyncio.to_thread(Cli(mesh.url, mesh.namespace).ok, "schedule", "rm", "--stale")
    assert removed.lines == (["remind"] if state == "stopped" else [])


async def test_schedule_of_a_client_never_stops(mesh: Mesh) -> None:
    await stopped(mesh)
    await mesh.schedule("remind", task="remind", every=86_400)
    await a_day_passes(mesh)
    async with working(mesh, release()):
        await reaches(mesh, "active", 1)
        assert await mesh.schedules.stale(await mesh.agents()) == []


async def test_pause_and_stop_are_independent(mesh: Mesh) -> None:
    await run_until_idle(mesh, release(days=1))
    schedule = mesh.schedules.named("remind")
    await schedule.pause()
    async with working(mesh, release()):
        await eventually(lambda: events(mesh))
    await reaches(mesh, "paused")
    assert [await schedule.resume(), await schedule.resume()] == ["ok", "unchanged stopped"]
    await reaches(mesh, "stopped")
    await schedule.pause()
    await run_until_idle(mesh, release(days=1))
    await reaches(mesh, "paused")
    await schedule.resume()
    await reaches(mesh, "active")


async def test_occurrence_that_was_read_before_the_stop_does_not_start(mesh: Mesh) -> None:
    await stopped(mesh)
    fields = (await record(mesh)).fields
    args = ["remind", fields["revision"], fields["next"], 1, 1, 0, "remind~1", "2027-01-01T00:00:00Z"]
    assert await mesh.store.run("schedule_fire", [mesh.keys.prefix(mesh.keys.shard_of("remind"))], args) == "stale"


async def test_agent_that_starts_just_before_the_stop_keeps_its_schedule(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, serve: Any
) -> None:
    monkeypatch.setattr(live_declarations, "TICK", 3600)
    await run_until_idle(mesh, release(days=1))
    await serve(release())
    run = Stops._run

    async def late(self: Stops, schedule: ScheduleRecord, action: str) -> bool:
        if action == "stop":
            await serve(release(days=1))
        return await run(self, schedule, action)

    monkeypatch.setattr(Stops, "_run", late)
    assert not await Stops(mesh.store, mesh.keys).update(await record(mesh))
    assert (await record(mesh)).state == "active"


async def test_commands_show_a_stopped_schedule(mesh: Mesh) -> None:
    await stopped(mesh)
    cli = Cli(mesh.url, mesh.namespace)

    def check() -> None:
        assert cli.ok("schedule", "ls").lines[1].split()[:2] == ["remind", "stopped"]
        shown = cli.ok("schedule", "show", "remind", "--json").json
        assert (shown["state"], shown["next"]) == ("stopped", None)
        assert "no longer declared by billing" in cli.ok("schedule", "show", "remind").out
        assert "until an agent declares it" in cli.ok("schedule", "next", "remind").err
        assert "no longer declared by agent billing, and is stopped" in " ".join(cli("doctor").out.split())
        assert cli.ok("schedule", "rm", "--stale").lines == ["remind"]

    await asyncio.to_thread(check)


@pytest.mark.full
@pytest.mark.parametrize("fired_by", ["the previous release", "this release"])
async def test_schedule_of_the_previous_release_stops_and_a_rollback_revives_it(
    mesh: Mesh, tmp_path: Path, fired_by: str
) -> None:
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")

    async def is_ready() -> bool:
        return any(agent.state == "ready" for agent in await mesh.agents())

    for rollback in (False, True):
        with subprocess.Popen(release_python("-c", OLD, mesh.url, mesh.namespace), env=env, cwd=tmp_path) as old:
            try:
                await eventually(is_ready, timeout=60)
                if rollback:
                    await a_day_passes(mesh)
                    if fired_by == "this release":
                        await mesh.schedules.fire("remind")
                        assert (await record(mesh)).fired == 1
                    await reaches(mesh, "active", 1)
            finally:
                old.kill()
        await evict(mesh, "billing")
        async with working(mesh, release()):
            await reaches(mesh, "stopped", int(rollback))
