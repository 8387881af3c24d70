"""`priority=` and `deadline=` reach each occurrence. The tests fire the schedules in place of the agents."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from streammesh import Agent, Debounce, TaskContext, sync
from streammesh.errors import ConfigError, InvalidSchedule
from streammesh.scheduling.schedules import _due
from streammesh.testing import run_until_idle

pytestmark = [pytest.mark.parametrize("mesh", [1, 4], indirect=True), pytest.mark.leaves_work]

HOUR = timedelta(hours=1)
KINDS = pytest.mark.parametrize("kind", ["task", "workflow"])


async def hourly(mesh, clock, **terms):
    start = (await clock.now() + HOUR).replace(microsecond=0)
    return await mesh.schedule("s", every=HOUR, start=start, **terms), start


async def fire_at(mesh, clock, moment):
    await clock.jump(moment - await clock.now())
    await mesh.schedules.fire("s")
    return await mesh.schedules.named("s").record()


async def work(mesh, kind, id):
    return await (mesh.task(id).record() if kind == "task" else mesh.run(id).head())


def ms(moment):
    return int(moment.timestamp() * 1000)


@pytest.mark.parametrize("more", [{}, {"unique": "s"}, {"debounce": Debounce(1, key="s")}], ids=str)
async def test_priority_orders_occurrences_and_manual_starts(mesh, mesh_clock, more):
    agent, order = Agent("mail", slots=1), []

    @agent.capability("send")
    async def send(kind: str) -> None:
        order.append(kind)

    terms = {"task": "send", "input": {"kind": "digest"}, "priority": "high", **more}
    schedule, start = await hourly(mesh, mesh_clock, **terms)
    await mesh.enqueue("send", kind="bulk", id="s:bulk")
    record = await fire_at(mesh, mesh_clock, start)
    assert (await work(mesh, "task", record.last)).fields["priority"] == record.priority == "high"
    await mesh_clock.jump(seconds=2)
    await run_until_idle(mesh, agent)
    # An agent may claim the backlog before it moves a delayed task to its queue.
    assert (sorted(order)[::-1] if "debounce" in more else order) == ["digest", "bulk"]
    assert (await work(mesh, "task", await schedule.run_now())).fields["priority"] == "high"


@KINDS
async def test_deadline_counts_from_the_planned_time_plus_jitter(mesh, mesh_clock, kind):
    terms = {kind: "job", "headers": {"tenant": "acme"}}
    schedule, start = await hourly(mesh, mesh_clock, deadline=timedelta(minutes=30), jitter=600, **terms)
    record = await fire_at(mesh, mesh_clock, start + HOUR / 4)
    fields = (await work(mesh, kind, record.last)).fields
    assert (int(fields["deadline"]), fields["header.tenant"]) == (_due("s", ms(start), 600) + 1_800_000, "acme")
    before, id, after = await mesh_clock.now(), await schedule.run_now(), await mesh_clock.now()
    assert ms(before) - 1 <= int((await work(mesh, kind, id)).fields["deadline"]) - 1_800_000 <= ms(after) + 1


@KINDS
async def test_unserved_occurrence_ends_in_time_for_the_next(mesh, mesh_clock, kind):
    schedule, start = await hourly(mesh, mesh_clock, deadline=HOUR, **{kind: "job"})
    first = (await fire_at(mesh, mesh_clock, start)).last
    await mesh_clock.jump(HOUR)
    bystander = Agent("other")
    bystander.capability("other")(lambda: None)
    await run_until_idle(mesh, bystander)
    record = await schedule.record()
    assert (await work(mesh, kind, first)).state == ("expired" if kind == "task" else "cancelled")
    assert (record.fired, record.skipped, record.missed) == (2, 0, 0)


@pytest.mark.parametrize(
    ("terms", "fired", "missed"),
    [
        ({"deadline": HOUR / 4}, 0, 4),
        ({"deadline": HOUR}, 1, 3),
        ({"deadline": 2 * HOUR, "missed": "all", "overlap": "allow"}, 2, 2),
        ({"deadline": 2 * HOUR, "missed": "all"}, 1, 2),
        ({"deadline": HOUR, "debounce": 0.75 * HOUR, "key": "s"}, 0, 4),
    ],
)
async def test_overdue_occurrences_are_missed(mesh, mesh_clock, terms, fired, missed):
    _, start = await hourly(mesh, mesh_clock, task="job", **terms)
    await fire_at(mesh, mesh_clock, start + 3.5 * HOUR)
    record = await fire_at(mesh, mesh_clock, start + 3.6 * HOUR)
    assert (record.fired, record.missed, record.skipped) == (fired, missed, 0)


async def test_overdue_occurrence_replaces_nothing(mesh, mesh_clock):
    schedule, start = await hourly(mesh, mesh_clock, task="job", overlap="replace", deadline=600)
    await mesh_clock.jump(1.5 * HOUR)
    manual = await schedule.run_now()
    assert (await fire_at(mesh, mesh_clock, start + 0.6 * HOUR)).missed == 1
    assert (await work(mesh, "task", manual)).state == "queued"


async def test_defaults_are_not_stored_and_an_update_removes_the_options(mesh):
    def update(**terms):
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            schedule = client.schedule("s", task="job", cron="@yearly", **terms)
            fields = schedule.record().fields
            return schedule.verdict, fields.get("priority"), fields.get("deadline")

    assert await asyncio.to_thread(update, priority="low", deadline=1234567.891) == ("created", "low", "1234567.891")
    assert await asyncio.to_thread(update) == ("changed", None, None)
    assert await asyncio.to_thread(update, priority="normal", deadline=None) == ("unchanged", None, None)


async def test_invalid_options_are_rejected_by_clients_and_decorators(mesh):
    async def job(run) -> None: ...

    for kind, terms, message in [
        ("task", {"priority": "urgent"}, "priority='urgent'"),
        ("workflow", {"priority": "high"}, "runs have no priority"),
        ("workflow", {"deadline": 0}, "deadline=0"),
        ("task", {"deadline": datetime.now(UTC)}, "seconds or a timedelta"),
        ("task", {"deadline": 5, "debounce": Debounce(5)}, "longer than the debounce time"),
    ]:
        with pytest.raises(InvalidSchedule, match=message):
            await mesh.schedule("job", every=60, **{kind: "job"}, **terms)
        agent = Agent("jobs")
        function = agent.workflow("job")(job) if kind == "workflow" else agent.capability("job")(lambda: None)
        with pytest.raises(ConfigError, match=message):
            agent.cron("@daily", **terms)(function)
    assert await mesh.list_schedules() == []


async def test_debounced_occurrences_have_the_time_of_the_last(mesh, mesh_clock):
    agent, seen = Agent("jobs"), []

    @agent.capability("job")
    async def job(ctx: TaskContext) -> None:
        seen.append((ctx.scheduled_at, datetime.fromisoformat(ctx.headers["occurrence"])))

    schedule, start = await hourly(mesh, mesh_clock, task="job", overlap="allow", debounce=2 * HOUR, key="s")
    for hours in (0, 1):
        await fire_at(mesh, mesh_clock, start + hours * HOUR)
    await schedule.remove()
    await mesh_clock.jump(3 * HOUR)
    await run_until_idle(mesh, agent)
    assert seen == [(start + HOUR, start + HOUR)]
