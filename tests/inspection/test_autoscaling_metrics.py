"""Metrics with limits, pauses, large backlogs and zero agents."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.inspection import overview
from streammesh.inspection.metrics import runnable_work
from streammesh.inspection.metrics.prometheus_text import LISTED, metrics_of
from streammesh.inspection.runs.run_listing import RunNumbers
from streammesh.limits.limit import Limit
from tests.inspection.test_metrics import scraped
from tests.support.eventually import eventually
from tests.support.serving import gated, seen_ready, serving


@pytest.fixture(params=[1, 3], ids=["one-shard", "three-shards"])
async def sharded(url: str, namespace: str, request: pytest.FixtureRequest) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=request.param) as mesh:
        yield mesh


async def metric(mesh: Mesh, name: str, *labels: str) -> float | None:
    return (await scraped(mesh)).get((f"streammesh_{name}", *labels))


async def becomes(mesh: Mesh, value: float, name: str, *labels: str) -> None:
    async def same() -> bool:
        assert await metric(mesh, name, *labels) == value
        return True

    await eventually(same)


async def make_overdue(mesh: Mesh) -> None:
    for shard in range(mesh.keys.shards):
        for member in await mesh.store.command("ZRANGE", mesh.keys.due(shard), 0, -1):
            await mesh.store.command("ZADD", mesh.keys.due(shard), 1, member)


async def limit(mesh: Mesh, order: str = "line", **options: Any) -> None:
    """Declare a limit for the capability `report`, as an agent that has since left."""
    await mesh.limits.declare([Limit.make("tenant", **options)], {"report": f"{order} tenant"})


async def test_runnable_metrics_count_overdue_tasks_and_schedules_even_if_no_agent_is_running(sharded: Mesh) -> None:
    await sharded.enqueue_many("remind", [{}] * 4, delay=3600)
    await sharded.schedule("purge", task="purge", every=3600)
    await sharded.schedule("backup", workflow="backup", version=2, every=3600)
    assert await metric(sharded, "tasks_runnable", "remind") == await metric(sharded, "wakeup_needed") == 0
    await make_overdue(sharded)
    found = await scraped(sharded)
    assert found["streammesh_tasks_runnable", "remind"] == 4
    assert found["streammesh_tasks_runnable", "purge"] == found["streammesh_runs_runnable", "backup"] == 1
    assert found["streammesh_wakeup_needed",] == 1


async def test_runnable_metric_counts_queued_runs_and_overdue_sleeps_even_if_no_agent_is_running(sharded: Mesh) -> None:
    agent = Agent("reminders", grace=0)

    @agent.workflow("nap", version=2)
    async def nap(run: Run) -> None:
        await run.sleep(3600)

    await sharded.start(nap)
    assert await metric(sharded, "runs_runnable", "nap") == await metric(sharded, "wakeup_needed") == 1
    async with serving(sharded, agent):
        await becomes(sharded, 1, "runs", "parked")
    assert await metric(sharded, "runs_runnable", "nap") == await metric(sharded, "wakeup_needed") == 0
    await make_overdue(sharded)
    assert await metric(sharded, "runs_runnable", "nap") == await metric(sharded, "wakeup_needed") == 1


async def test_tasks_of_a_paused_capability_do_not_count_as_runnable(mesh: Mesh) -> None:
    await mesh.enqueue_many("report", [{}] * 3)
    await mesh.enqueue("report", delay=3600)
    await make_overdue(mesh)
    await mesh.pause("report")
    assert await metric(mesh, "tasks_runnable", "report") == 0
    await mesh.resume("report")
    assert await metric(mesh, "tasks_runnable", "report") == 4


@pytest.mark.parametrize("options", [{"concurrency": 2}, {"rate": (2, 3600), "burst": 2}])
async def test_runnable_metric_counts_only_as_many_tasks_as_the_per_key_limits_allow(
    mesh: Mesh, options: dict[str, Any]
) -> None:
    agent, gate = Agent("reports"), asyncio.Event()
    agent.limit("tenant", each="key", **options)

    @agent.capability("report", fair=True, limits=["tenant"])
    async def report() -> None:
        await gate.wait()

    await limit(mesh, "fair", each="key", **options)
    for priority in ("high", "normal"):
        await mesh.enqueue_many("report", [{}] * 50, key="acme", priority=priority)
    await mesh.enqueue("report", key="globex")
    # The two wake-up entries count as well until an agent reads them.
    assert await metric(mesh, "tasks_runnable", "report") == 3 + 2
    async with gated(mesh, agent, gate):
        await becomes(mesh, 3, "tasks_in_flight", "report")
        await becomes(mesh, 3, "tasks_runnable", "report")


@pytest.mark.parametrize("each", [None, "key"])
@pytest.mark.parametrize("options", [{"concurrency": 5}, {"rate": (5, 1), "burst": 5}])
async def test_throttled_tasks_are_not_runnable(mesh: Mesh, each: str | None, options: dict[str, Any]) -> None:
    await limit(mesh, each=each, **options)
    await mesh.enqueue_many("report", [{}] * 20, key="acme")
    # Drop the wake-up entry, as an agent would.
    await mesh.store.command("XTRIM", mesh.keys.tasks("report"), "MAXLEN", 0)
    assert await metric(mesh, "tasks_runnable", "report") == 5
    await mesh.limits.close("tenant", 3600, "acme")
    assert await metric(mesh, "tasks_runnable", "report") == 0


async def test_runnable_metric_includes_a_retrying_task_that_blocks_its_ordering_key(mesh: Mesh) -> None:
    """It holds its key's only slot while it waits. Counted as blocked, it would never get an agent."""
    await limit(mesh, each="key", strict=True)
    first, _ = await mesh.enqueue_many("report", [{}] * 2, key="acme")
    await mesh.store.command("XTRIM", mesh.keys.tasks("report"), "MAXLEN", 0)
    await mesh.store.command("SADD", mesh.keys.slots("tenant:acme"), first.id)
    assert await metric(mesh, "tasks_runnable", "report") == 1


async def test_runnable_metric_extrapolates_from_a_sample_if_there_are_many_limit_keys(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runnable_work, "LOOKED_AT", 20)
    await limit(mesh, each="key", concurrency=1)
    await asyncio.gather(*(mesh.enqueue("report", key=f"k{n % 50}") for n in range(150)))
    assert await metric(mesh, "tasks_runnable", "report") == pytest.approx(50, abs=1)


@pytest.mark.parametrize("order", ["line", "fair"])
async def test_oldest_task_age_metric_includes_tasks_blocked_by_a_concurrency_limit(mesh: Mesh, order: str) -> None:
    await limit(mesh, order, concurrency=1)
    tasks = [await mesh.enqueue("report", key=key) for key in ("acme", "globex", "initech")]
    await mesh.store.command("HSET", mesh.keys.task(tasks[1].id), "enqueued_at", "2020-01-01T00:00:00.000Z")
    assert (await metric(mesh, "task_oldest_age_seconds", "report") or 0) > 86_400
    for task in tasks:
        await task.cancel()
    assert await metric(mesh, "task_oldest_age_seconds", "report") == 0


async def test_oldest_task_age_metric_excludes_the_enqueue_delay(mesh: Mesh) -> None:
    await limit(mesh, concurrency=1)
    task = await mesh.enqueue("report", delay=3600)
    await mesh.store.command("HSET", mesh.keys.task(task.id), "enqueued_at", "2020-01-01T00:00:00.000Z")
    await make_overdue(mesh)
    await mesh.timers.fire(0)
    found = await scraped(mesh)
    assert found["streammesh_tasks_waiting", "report"] == 1
    assert found["streammesh_task_oldest_age_seconds", "report"] < 86_400


async def test_delayed_task_metric_counts_more_tasks_than_one_lua_script_call_can_read(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overview, "DELAYED_SEEN", 100)
    await mesh.enqueue_many("remind", [{}] * 900, delay=3600)
    await mesh.enqueue_many("renew", [{}] * 3, delay=86_400)
    assert (await metric(mesh, "tasks_delayed", "remind"), await metric(mesh, "tasks_delayed", "renew")) == (900, 3)
    await mesh.enqueue_many("renew", [{}] * 2097, delay=86_400)
    assert await metric(mesh, "tasks_delayed", "renew") == pytest.approx(2100, rel=0.01)
    sampled = await mesh.status.overview()
    assert [one.delayed for one in sampled.capabilities] == pytest.approx([900, 2100], rel=0.05)
    assert (sampled.delayed, sampled.unsorted) == (3000, 2900)


async def test_counters_never_decrease(mesh: Mesh) -> None:
    """Through cancellations, expiry, raw entries, and a limit that comes and goes."""
    chance, tasks, before = random.Random(5), [], await scraped(mesh)

    async def enqueue() -> None:
        tasks.append(await mesh.enqueue("report", key=chance.choice("ab"), deadline=chance.choice([None, 3600])))

    async def cancel() -> None:
        if tasks:
            await tasks.pop(chance.randrange(len(tasks))).cancel()

    async def expire() -> None:
        await make_overdue(mesh)
        await mesh.timers.fire(0)

    async def add_raw() -> None:
        await mesh.store.command("XADD", mesh.keys.tasks("report"), "*", "payload", "{}")

    async def work(*limits: str) -> None:
        agent = Agent("reports")
        agent.limit("tenant", rate=(1, 3600))
        agent.capability("report", limits=limits)(lambda: None)
        async with serving(mesh, agent):
            await seen_ready(mesh, agent)

    steps = [enqueue] * 8 + [cancel] * 3 + [expire, add_raw]
    for limits in (["tenant"], [], ["tenant"]):
        for step in [lambda limits=limits: work(*limits), *chance.choices(steps, k=25)]:
            await step()
            after = await scraped(mesh)
            assert {name for name in before if name[0].endswith("_total") and after[name] < before[name]} == set()
            before = after
    assert before["streammesh_entries_added_total", "report"] > 30


async def test_counter_labels_and_values_do_not_depend_on_which_capability_has_waiting_tasks(mesh: Mesh) -> None:
    await mesh.enqueue("first")
    seen = await mesh.status.overview()
    names = [*(f"c{n:03}" for n in range(LISTED + 5)), "other"]
    totals = {name: {"succeeded": n} for n, name in enumerate(names)}
    counters = []
    for busy in (names[0], names[-2]):
        some = tuple(replace(seen.capabilities[0], capability=name, waiting=int(name == busy)) for name in names)
        metrics = metrics_of(replace(seen, capabilities=some), RunNumbers({}, {}, True, {}), totals, [])
        samples = [((one.name + end, *labels.values()), value) for one in metrics for end, labels, value in one.samples]
        assert len(dict(samples)) == len(samples)
        assert dict(samples)["streammesh_tasks_waiting", busy] == 1
        counters.append({name: value for name, value in samples if name[0].endswith(("_total", "_count"))})
    assert counters[0] == counters[1]
