"""A schedule starts a workflow or task once per occurrence, regardless of agent failures and clock changes."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import ANY
from zoneinfo import ZoneInfo

import pytest

from streammesh import Agent, Mesh, Run, RunState, TaskContext
from streammesh.agent.liveness.maintenance import Maintenance
from streammesh.errors import ConfigError, InvalidPayload, InvalidSchedule, ScheduleNotFound
from streammesh.scheduling.schedules import Schedule, Schedules
from streammesh.testing import run_until_idle, working
from streammesh.testing.clock import MeshClock
from tests.support.eventually import eventually
from tests.support.library import library
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


async def fired(schedule: Schedule, count: int = 1) -> str:
    """Wait until so many were started; the id of the last."""

    async def enough() -> str:
        record = await schedule.record()
        return record.last if record.fired >= count else ""

    return await eventually(enough, what=f"{schedule.name} was fired")


async def test_a_workflow_is_started_at_set_times(mesh: Mesh, serve: Serve) -> None:
    agent, clock = library(), await MeshClock.take(mesh)

    @agent.workflow("tick", version=2)
    async def tick(run: Run, shelf: str) -> str:
        return f"{shelf} is in order"

    await serve(agent)
    first = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) + timedelta(hours=2)
    schedule = await mesh.schedule("tidy", workflow=tick, every=3600, start=first, input={"shelf": "A"})
    await clock.jump(seconds=(first - datetime.now(UTC)).total_seconds() + 1)
    id = await fired(schedule)
    assert id == f"tidy~{first:%Y%m%dT%H%M%SZ}"
    assert await mesh.run(id).result(10) == "A is in order"
    await clock.jump(hours=1)
    assert await mesh.run(await fired(schedule, 2)).result(10) == "A is in order"
    assert await schedule.remove()


async def test_scheduled_task_gets_the_schedule_name_and_due_time_in_its_headers(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.capability("report")
    async def report(ctx: TaskContext, of: str) -> list[str]:
        return [of, ctx.headers["schedule"], ctx.headers["occurrence"]]

    await serve(agent)
    schedule = await mesh.schedule("daily", task="report", every=1, input={"of": "loans"})
    id = await fired(schedule)
    await schedule.remove()
    of, name, occurrence = await mesh.task(id).result(10)
    assert (of, name) == ("loans", "daily")
    assert id == "daily~" + occurrence.replace("-", "").replace(":", "")


async def test_next_times_are_returned_in_the_schedule_time_zone(mesh: Mesh) -> None:
    schedule = await mesh.schedule("weekdays", workflow="digest", cron="0 7 * * mon-fri", tz="Europe/Berlin")
    times = await schedule.next(5)
    assert all((at.hour, at.minute) == (7, 0) and at.weekday() < 5 for at in times)
    assert str(times[0].tzinfo) == "Europe/Berlin"
    assert (await schedule.record()).next_at == times[0]
    await schedule.remove()


async def test_redeclaring_a_schedule_reports_whether_its_definition_changed(mesh: Mesh) -> None:
    first = await mesh.schedule("nightly", workflow="digest", cron="0 3 * * *", input={"folder": "docs"})
    again = await mesh.schedule("nightly", workflow="digest", cron="0 3 * * *", input={"folder": "docs"})
    other = await mesh.schedule("nightly", workflow="digest", cron="0 4 * * *")
    assert [first.verdict, again.verdict, other.verdict] == ["created", "unchanged", "changed"]
    assert (await other.next())[0].hour == 4
    assert (await other.record()).input == {}
    assert [one.name for one in await mesh.schedules.all()] == ["nightly"]
    await other.remove()
    assert await mesh.schedules.all() == []


async def test_unchanged_schedule_keeps_its_next_time(mesh: Mesh) -> None:
    schedule = await mesh.schedule("hourly", workflow="digest", every=timedelta(hours=1))
    next_at = (await schedule.record()).next_at
    assert (await mesh.schedule("hourly", workflow="digest", every=3600)).verdict == "unchanged"
    assert (await schedule.record()).next_at == next_at
    await schedule.remove()


async def test_paused_schedule_starts_nothing_and_does_not_catch_up(mesh: Mesh) -> None:
    schedule = await mesh.schedule("nightly", workflow="digest", every=1)
    assert await schedule.pause(by="ada") == "ok"
    assert await schedule.pause() == "unchanged paused"
    record = await schedule.record()
    assert (record.state, record.fields["paused"], record.next_at) == ("paused", "ada", None)
    assert await mesh.schedules.fire("nightly") is None
    # A change does not end the pause.
    await mesh.schedule("nightly", workflow="digest", every=3600)
    assert (await schedule.record()).state == "paused"
    assert await schedule.resume() == "ok"
    record = await schedule.record()
    assert (record.state, record.fired) == ("active", 0)
    assert record.next_at is not None
    assert record.next_at > datetime.now(UTC)
    await schedule.remove()


async def test_run_now_works_while_the_schedule_is_paused(mesh: Mesh, serve: Serve) -> None:
    await serve(library())
    schedule = await mesh.schedule("doubling", task="double", every=3600, input={"n": 4})
    await schedule.pause()
    id = await schedule.run_now(by="ada")
    assert id.startswith("doubling~")
    assert await mesh.task(id).result(10) == 8
    await schedule.remove()


async def test_unknown_schedule_raises_schedule_not_found(mesh: Mesh) -> None:
    schedule = mesh.schedules.named("nowhere")
    for act in (schedule.pause, schedule.resume, schedule.run_now, schedule.record, schedule.next):
        with pytest.raises(ScheduleNotFound, match="nowhere"):
            await act()
    assert await schedule.remove() is False


async def test_invalid_schedule_raises_and_is_not_stored(mesh: Mesh) -> None:
    for options, says in (
        ({"cron": "61 * * * *"}, "Bad minute"),
        ({"cron": "0 7 * * *", "tz": "Mars/Olympus"}, "not a known time zone"),
        ({"every": 1, "overlap": "hope"}, "skip, allow, replace"),
        ({"every": 1, "missed": "hope"}, "latest, skip, all"),
        ({"every": 1, "task": "double"}, "one of workflow= and task="),
        ({"every": 1, "start": datetime(2027, 1, 1)}, "time zone"),  # noqa: DTZ001 (that is the flaw)
        ({"every": 1, "jitter": -1}, "jitter"),
        ({"every": 1, "delay": 5}, "schedule takes no option delay=; it takes "),
        ({"every": 1, "overlapp": "skip"}, r"did you mean overlap=\?"),
        ({}, "one of cron= and every="),
    ):
        with pytest.raises(InvalidSchedule, match=says):
            await mesh.schedule("bad", workflow="digest", **options)
    assert await mesh.schedules.all() == []


async def test_concurrent_attempts_to_trigger_a_due_schedule_start_one_run(mesh: Mesh) -> None:
    clock = await MeshClock.take(mesh)
    soon = await clock.now() + timedelta(hours=1)
    schedule = await mesh.schedule("once", workflow="digest", every=60, start=soon, end=soon)
    await clock.jump(hours=1)
    await asyncio.gather(*(mesh.schedules.fire("once") for _ in range(8)))
    record = await schedule.record()
    assert (record.fired, record.state) == (1, "ended")
    assert await mesh.run(record.last).history() != []
    await mesh.run(record.last).terminate()
    await schedule.remove()


# -- with a clock that is moved


def calendar() -> tuple[Agent, list[str]]:
    """An agent with a workflow that notes which runs there were."""
    agent, seen = library(), list[str]()

    @agent.workflow("note")
    async def note(run: Run) -> str:
        seen.append(run.id)
        return run.id

    @agent.workflow("wait")
    async def wait(run: Run) -> None:
        seen.append(run.id)
        await run.signal("never")

    return agent, seen


async def clear(mesh: Mesh, schedule: Schedule, seen: list[str]) -> None:
    """Nothing is left: neither the schedule nor runs of it that wait."""
    await schedule.remove()
    for id in seen:
        await mesh.run(id).terminate()


def changes(tz: str, after: datetime) -> list[datetime]:
    """The next two days in ``tz`` that are not 24 hours long, each as its first moment."""
    day = after.astimezone(ZoneInfo(tz)).replace(hour=0, minute=0, second=0, microsecond=0)
    found: list[datetime] = []
    while len(found) < 2:
        following = day + timedelta(days=1)
        if following.utcoffset() != day.utcoffset():
            found.append(day)
        day = following
    return found


@pytest.mark.parametrize(("tz", "hour"), [("Europe/Berlin", 2), ("America/New_York", 1), ("America/New_York", 2)])
async def test_daily_schedule_occurs_once_a_day_across_dst_changes(
    mesh: Mesh, mesh_clock: MeshClock, serve: Serve, tz: str, hour: int
) -> None:
    agent, seen = calendar()
    for day in changes(tz, await mesh_clock.now()):
        await mesh_clock.jump(day - timedelta(hours=12) - await mesh_clock.now())
        working = await serve(agent) if not seen else ""
        schedule = await mesh.schedule(f"at-{hour}", workflow="note", cron=f"30 {hour} * * *", tz=tz)
        before = len(seen)
        await mesh_clock.advance(hours=72)
        local = [
            datetime.strptime(id.partition("~")[2], "%Y%m%dT%H%M%S%z").astimezone(ZoneInfo(tz)) for id in seen[before:]
        ]
        assert [at.date() for at in local] == [(day + timedelta(days=n)).date() for n in range(3)], working
        assert all((at.hour, at.minute) in ((hour, 30), (hour + 1, 0)) for at in local)
        await schedule.remove()


@pytest.mark.parametrize(
    ("policy", "started", "missed"), [("latest", 2, 4), ("skip", 1, 5), ("all", 6, 0)], ids=["latest", "skip", "all"]
)
async def test_missed_occurrences_follow_the_missed_policy(
    mesh: Mesh, mesh_clock: MeshClock, serve: Serve, policy: Any, started: int, missed: int
) -> None:
    agent, seen = calendar()
    schedule = await mesh.schedule("hourly", workflow="note", every=3600, missed=policy, overlap="allow")
    first = (await schedule.record()).next_at
    assert first is not None
    # Five come while nobody is there, and the last of them is long past.
    await mesh_clock.jump(first + timedelta(hours=4, minutes=30) - await mesh_clock.now())
    await serve(agent)

    async def looked() -> bool:
        record = await schedule.record()
        return record.next_at == first + timedelta(hours=5)

    await eventually(looked, what="an agent has looked")
    await mesh_clock.advance(hours=1)
    record = await schedule.record()
    assert (len(seen), record.fired, record.missed) == (started, started, missed)
    await schedule.remove()


@pytest.mark.parametrize(
    ("policy", "started", "skipped", "ended"), [("skip", 1, 2, 0), ("allow", 3, 0, 0), ("replace", 3, 0, 2)]
)
async def test_overlapping_occurrences_follow_the_overlap_policy(
    mesh: Mesh, mesh_clock: MeshClock, serve: Serve, policy: Any, started: int, skipped: int, ended: int
) -> None:
    agent, seen = calendar()
    await serve(agent)
    schedule = await mesh.schedule("hourly", workflow="wait", every=3600, overlap=policy)
    await mesh_clock.advance(hours=3, minutes=1)
    record = await schedule.record()
    # A run that is cancelled begins anew, and notes itself again.
    states = [(await mesh.run(id).head()).state for id in set(seen)]
    assert (record.fired, record.skipped, states.count(RunState.CANCELLED)) == (started, skipped, ended)
    await clear(mesh, schedule, seen)


async def test_jitter_delays_occurrences_within_its_bound(mesh: Mesh, mesh_clock: MeshClock, serve: Serve) -> None:
    agent, seen = calendar()
    await serve(agent)
    schedule = await mesh.schedule("spread", workflow="note", every=3600, jitter=600)
    await mesh_clock.advance(hours=4)
    late = []
    for id in seen:
        begun = datetime.fromisoformat((await mesh.run(id).head()).fields["started_at"])
        late.append((begun - datetime.strptime(id.partition("~")[2], "%Y%m%dT%H%M%S%z")).total_seconds())
    assert len(late) in (3, 4)
    assert all(0 <= one < 605 for one in late)
    assert max(late) > 5
    await schedule.remove()


def service(name: str) -> Agent:
    agent = Agent(name)
    agent.every(hours=1, name="nightly")(agent.capability(f"{name}-job")(lambda: None))
    return agent


async def test_concurrent_conflicting_schedule_declarations_raise_config_error_in_exactly_one_agent(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    both, put = asyncio.Barrier(2), Schedules.put

    async def after_both_have_looked(*args: Any, **options: Any) -> Schedule:
        await both.wait()
        return await put(*args, **options)

    monkeypatch.setattr(Schedules, "put", after_both_have_looked)
    agents = {asyncio.create_task(one.serve(mesh)): one for one in (service("billing"), service("search"))}
    refused, serving = await asyncio.wait(agents, return_when=asyncio.FIRST_COMPLETED, timeout=20)
    for one in agents.values():
        one.stop()
    await asyncio.gather(*serving)
    assert [type(one.exception()) for one in refused] == [ConfigError]
    assert [one.target for one in await mesh.schedules.all()] == [f"{agents[one].name}-job" for one in serving]
    await mesh.schedules.remove("nightly", "test")


async def test_agent_cannot_take_over_a_schedule_that_another_live_agent_declares(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    async with working(mesh, service("billing")):
        with pytest.raises(ConfigError, match=r"search-job.*billing.*billing-job"):
            await service("search").serve(mesh)
        assert [one.target for one in await mesh.schedules.all()] == ["billing-job"]
        assert [one.name for one in await mesh.agents()] == ["billing"]
    async with working(mesh, service("index")):
        assert [one.target for one in await mesh.schedules.all()] == ["index-job"]
    assert "changed the schedule nightly, which previously started billing-job and was set by billing" in caplog.text
    await mesh.schedules.remove("nightly", "test")


# -- headers


async def test_scheduled_tasks_and_runs_have_the_schedule_headers(mesh: Mesh, mesh_clock: MeshClock) -> None:
    agent, seen, headers = Agent("reports"), dict[str, Any](), {"customer": 'Zoë "Z"', "schedule": "mine"}

    @agent.every(hours=1, headers=headers, missed="all", overlap="allow")
    @agent.workflow("report")
    async def report(run: Run) -> None:
        seen[run.id] = dict(run.headers)

    @agent.cron("@yearly", headers=headers)
    @agent.capability("count")
    async def count(ctx: TaskContext) -> None:
        seen[ctx.id] = dict(ctx.headers)

    async with working(mesh, agent):
        await mesh.schedules.named("count").pause()
        task = await mesh.schedules.named("count").run_now()
        await mesh_clock.jump(hours=2)
        await eventually(lambda: len(seen) == 3)
    assert seen.pop(task) == {**headers, "schedule": "count", "occurrence": ANY}
    assert [*seen.values()] == [headers, headers]
    erased = await mesh.erase(header={"customer": headers["customer"]})
    assert (erased.tasks, erased.runs) == (1, 2)
    assert [await mesh.schedules.remove(name, "test") for name in ("report", "count")] == [True, True]


async def test_updating_a_schedule_replaces_its_headers(mesh: Mesh) -> None:
    async def put(headers: dict[str, str] | None) -> Schedule:
        return await mesh.schedule("daily", workflow="digest", cron="@yearly", headers=headers)

    updates = [None, {}, {"a": "1", "b": "2"}, {"b": "2", "a": "1"}, {"b": "3"}]
    verdicts = [(await put(headers)).verdict for headers in updates]
    assert verdicts == ["created", "unchanged", "changed", "unchanged", "changed"]
    run = mesh.run(await mesh.schedules.named("daily").run_now())
    assert (await run.head()).headers == {"b": "3"}
    schedule = await put(None)
    assert "headers" not in (await schedule.record()).fields
    await clear(mesh, schedule, [run.id])


@pytest.mark.parametrize("headers", [{"id": "1"}, {"customer": 7}, ["customer"]])
async def test_schedule_rejects_invalid_headers(mesh: Mesh, headers: Any) -> None:
    with pytest.raises(InvalidPayload):
        await mesh.schedule("daily", workflow="digest", cron="@daily", headers=headers)
    agent = Agent("reports")
    with pytest.raises(InvalidPayload):
        agent.cron("@daily", headers=headers)(agent.capability("count")(lambda: None))
    assert await mesh.schedules.all() == []


# -- bursts


@pytest.fixture
def slow_maintenance(monkeypatch: pytest.MonkeyPatch) -> None:
    """The burst ends before the maintenance loop has fired any timer."""
    monkeypatch.setattr(Maintenance, "loop", lambda _: asyncio.Event().wait())


@pytest.mark.usefixtures("slow_maintenance")
@pytest.mark.parametrize("claimed", [False, True], ids=["unclaimed", "claimed by another agent"])
async def test_burst_runs_an_occurrence_that_was_due(mesh: Mesh, mesh_clock: MeshClock, claimed: bool) -> None:
    agent, seen = calendar()
    schedule = await mesh.schedule("hourly", workflow="note", every=3600)
    await mesh_clock.jump(minutes=90)
    if claimed:
        assert (await mesh.timers.fire(mesh.keys.shard_of("hourly"))).others == ("schedule hourly",)
    await agent.serve(mesh, burst=True)
    assert seen == [(await schedule.record()).last]
    await schedule.remove()


@pytest.mark.usefixtures("slow_maintenance")
async def test_burst_runs_a_delayed_run_that_was_due(mesh: Mesh, mesh_clock: MeshClock) -> None:
    agent, seen = calendar()
    run = await mesh.start("note", delay=3600)
    await mesh_clock.jump(minutes=90)
    await agent.serve(mesh, burst=True)
    assert seen == [run.id]


@pytest.mark.usefixtures("slow_maintenance")
@pytest.mark.parametrize("workflow", ["note", "slow"])
@pytest.mark.parametrize("started", [False, True], ids=["unstarted", "started by another agent"])
async def test_burst_catches_up_in_turn(mesh: Mesh, mesh_clock: MeshClock, workflow: str, started: bool) -> None:
    agent, seen = calendar()

    @agent.workflow("slow")
    async def slow(run: Run) -> None:
        seen.append(run.id)
        await run.step(asyncio.sleep, 0.1)

    schedule = await mesh.schedule("hourly", workflow=workflow, every=3600, missed="all")
    await mesh_clock.jump(hours=4, minutes=30)
    if started:
        await mesh.schedules.fire("hourly")
    await agent.serve(mesh, burst=True)
    assert (len(seen), seen) == (4, sorted(seen))
    await schedule.remove()


@pytest.mark.usefixtures("slow_maintenance")
async def test_burst_ends_if_missed_occurrences_wait_for_a_parked_run(mesh: Mesh, mesh_clock: MeshClock) -> None:
    agent, seen = calendar()
    schedule = await mesh.schedule("hourly", workflow="wait", every=3600, missed="all")
    await mesh_clock.jump(hours=4, minutes=30)
    await agent.serve(mesh, burst=True)
    assert len(seen) == 1
    await clear(mesh, schedule, seen)


# -- the first occurrence, and manual ones


async def test_start_now_fires_once_even_if_each_process_declares_a_new_start(
    mesh: Mesh, mesh_clock: MeshClock
) -> None:
    async def declare() -> Schedule:
        start = await mesh_clock.now()
        await mesh_clock.jump(seconds=5)
        return await mesh.schedule("daily", workflow="note", every=86_400, start=start)

    await declare()
    for _ in range(3):
        schedule = await declare()
        await mesh.schedules.fire("daily")
        record = await schedule.record()
        assert (schedule.verdict, record.fired) == ("changed", 1)
        await mesh.run(record.last).terminate()
    await schedule.remove()


@pytest.mark.parametrize(("ago", "every"), [(90, 86_400), (30, 20)])
async def test_past_start_does_not_backfill(mesh: Mesh, mesh_clock: MeshClock, ago: int, every: int) -> None:
    now = await mesh_clock.now()
    schedule = await mesh.schedule("s", workflow="note", every=every, start=now - timedelta(seconds=ago), missed="all")
    assert (await schedule.next())[0] > now
    await schedule.remove()


@pytest.mark.parametrize("overlap", ["skip", "replace"])
async def test_manual_occurrences_do_not_hide_unfinished_ones(mesh: Mesh, mesh_clock: MeshClock, overlap: Any) -> None:
    schedule = await mesh.schedule("hourly", task="report", every=3600, overlap=overlap)
    first, second, third, fourth = [mesh.task(await schedule.run_now()) for _ in range(4)]
    await first.cancel()
    await fourth.cancel()
    await mesh_clock.jump(hours=1)
    await mesh.schedules.fire("hourly")
    states = [(await task.record()).state for task in (second, third)]
    expected = (["queued"] * 2, 1) if overlap == "skip" else (["cancelled"] * 2, 0)
    assert (states, (await schedule.record()).skipped) == expected
    for task in (second, third, mesh.task((await schedule.record()).last)):
        await task.cancel()
    await mesh_clock.jump(hours=1)
    await mesh.schedules.fire("hourly")
    record = await schedule.record()
    assert (record.fired + record.skipped, record.skipped, "earlier" in record.fields) == (6, expected[1], False)
    await mesh.task(record.last).cancel()
    await schedule.remove()


async def test_manual_occurrence_does_not_make_a_schedule_wait_for_a_rolled_back_version(
    mesh: Mesh, mesh_clock: MeshClock
) -> None:
    stranded = await (await mesh.schedule("hourly", workflow="note", version=2, every=3600)).run_now()
    schedule = await mesh.schedule("hourly", workflow="note", every=3600)
    await mesh.run(await schedule.run_now()).terminate()
    await mesh_clock.jump(hours=1)
    await mesh.schedules.fire("hourly")
    record = await schedule.record()
    assert (record.fired, record.skipped) == (3, 0)
    await clear(mesh, schedule, [stranded, record.last])


async def test_restarts_do_not_postpone_a_declaration_that_starts_now(mesh: Mesh, mesh_clock: MeshClock) -> None:
    ticks = []
    for _ in range(6):
        agent = Agent("clock")

        @agent.every(hours=24, start=await mesh_clock.now())
        @agent.capability("tick")
        async def tick() -> None:
            ticks.append(1)

        await agent.serve(mesh, burst=True)
        await mesh_clock.jump(hours=10)
    assert len(ticks) == 3
    await mesh.schedules.named("tick").remove()


@pytest.mark.parametrize(
    ("terms", "hours", "count"),
    [({"workflow": "note", "missed": "all"}, 3.5, 3), ({"task": "unserved", "missed": "all"}, 3.5, 0)],
    ids=["catch-up", "unserved"],
)
@pytest.mark.leaves_work
async def test_run_until_idle_starts_the_due_occurrences_that_can_start(
    mesh: Mesh, mesh_clock: MeshClock, terms: dict[str, Any], hours: float, count: int
) -> None:
    agent, seen = calendar()
    await mesh.schedule("hourly", every=3600, **terms)
    await mesh.schedule("spread", workflow="note", every=10**7, start=await mesh_clock.now(), jitter=86_400)
    await mesh_clock.jump(hours=hours)
    await run_until_idle(mesh, agent)
    assert len([id for id in seen if id.startswith("hourly")]) == count
