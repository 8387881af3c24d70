"""Mesh metrics are exact after retries and agent deaths, valid for Prometheus, and bounded in size."""

from __future__ import annotations

import asyncio
import logging
import subprocess
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest
import tenacity
from prometheus_client.parser import text_string_to_metric_families

from streammesh import Agent, Mesh, Reject, TaskContext
from streammesh.inspection.metrics.prometheus_text import LISTED, metrics_of, prometheus_text, read_metrics
from streammesh.inspection.runs.run_listing import RunNumbers
from streammesh.inspection.task_statistics import SLOT, TaskStatistics
from streammesh.wire.task_statistics import ENDS
from tests.support.eventually import eventually

TASKS, HELD = 10_000, 20

#: Takes tasks and never ends one.
VICTIM = """
import asyncio
from streammesh import Agent
agent = Agent("victim", slots=20)

@agent.capability("work")
async def work(n: int) -> None:
    await asyncio.Event().wait()

agent.run(URL, namespace=SPACE)
"""


async def scraped(mesh: Mesh) -> dict[tuple[str, ...], float]:
    """(name, values of the labels but the mesh) -> value, as Prometheus reads it."""
    found = await read_metrics(mesh.store, mesh.keys, await mesh.status.overview(), await mesh.runlist.numbers())
    return parsed(prometheus_text(found, mesh.namespace))


def parsed(text: str) -> dict[tuple[str, ...], float]:
    return {
        (sample.name, *(text for label, text in sample.labels.items() if label != "mesh")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def worker(ran: Counter[int]) -> Agent:
    """One task in ten fails once, and of a hundred one is rejected and one dies."""
    agent = Agent("worker", slots=100)

    @agent.capability("work", retry=tenacity.Retrying(stop=tenacity.stop_after_attempt(2)))
    async def work(n: int, ctx: TaskContext) -> int:
        ran[n] += 1
        if n % 100 == 1:
            raise Reject("no")
        if n % 100 == 2 or (n % 10 == 3 and not ctx.failures):
            raise OSError("not this time")
        return n

    return agent


@pytest.mark.costly
@pytest.mark.full
async def test_task_metrics_are_exact_after_retries_and_an_agent_crash(
    mesh: Mesh, script: Callable[[str], subprocess.Popen[str]], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "streammesh.agent")
    statistics = TaskStatistics(mesh.store, mesh.keys)
    await mesh.enqueue_many("work", [{"n": n} for n in range(HELD)])
    victim = script(VICTIM)

    async def told() -> bool:
        return (await statistics.totals(["work"]))["work"].get("started") == HELD

    await eventually(told, what="the heartbeat of the victim has told of its tasks")
    victim.kill()
    tasks = await mesh.enqueue_many("work", [{"n": n} for n in range(HELD, TASKS)])
    assert len(tasks) == TASKS - HELD
    ran: Counter[int] = Counter()
    agent = worker(ran)
    serving = asyncio.create_task(agent.serve(mesh))

    # Of each ten one is done twice, and so is each that dies.
    attempts = TASKS + TASKS // 10 + TASKS // 100
    await eventually(lambda: agent.serving and agent.serving.parts.tasks.settler.settled == attempts, timeout=60)
    agent.stop()
    await serving

    assert sum(ran.values()) == attempts
    found = await scraped(mesh)
    ends = {end: found["streammesh_tasks_finished_total", "work", end] for end in ENDS}
    hundredth = TASKS / 100
    assert ends == {**dict.fromkeys(ENDS, 0), "succeeded": 9800, "failed": hundredth, "dead": hundredth}
    assert found["streammesh_tasks_started_total", "work"] == HELD + sum(ran.values())
    assert found["streammesh_task_retries_total", "work"] == sum(ran.values()) - TASKS
    assert found["streammesh_tasks_reclaimed_total", "work"] == HELD
    assert found["streammesh_task_duration_seconds_count", "work"] == sum(ran.values())
    assert found["streammesh_task_wait_seconds_count", "work"] == sum(ran.values())
    assert found["streammesh_task_duration_seconds_bucket", "work", "+Inf"] == sum(ran.values())
    assert found["streammesh_tasks_dead", "work"] == hundredth

    for name in ("work", "*"):
        day = await statistics.history(await mesh.status.now_ms(), name, SLOT, 288)
        assert len(day) == 288
        assert (sum(slot.succeeded for slot in day), sum(slot.others for slot in day)) == (
            ends["succeeded"],
            2 * hundredth,
        )


async def test_statistics_add_at_most_1500_bytes_to_a_heartbeat(mesh: Mesh) -> None:
    """Its largest report, and all that is around it."""
    agent = Agent("many")

    async def nothing() -> None:
        pass

    for n in range(60):
        agent.capability(f"capability-{n}")(nothing)
    for n in range(60):
        await mesh.enqueue(f"capability-{n}")
    sizes = []
    beat = mesh.registry.beat

    def watched(id: str, card: object, number: int, counted: str) -> object:
        script = beat(id, card, number, counted)  # type: ignore[arg-type]
        without = beat(id, card, 0, "")  # type: ignore[arg-type]
        sizes.append(sum(len(str(word)) - len(str(other)) for word, other in zip(script[2], without[2], strict=True)))
        return script

    mesh.registry.beat = watched  # type: ignore[method-assign, assignment]
    await agent.serve(mesh, burst=True)
    assert 1000 < max(sizes) <= 1500
    totals = await TaskStatistics(mesh.store, mesh.keys).totals(f"capability-{n}" for n in range(60))
    assert {one["succeeded"] for one in totals.values()} == {1}


async def test_only_the_histograms_beyond_the_label_limit_are_aggregated_under_the_label_other(mesh: Mesh) -> None:
    """A histogram for each would be more than Prometheus should keep."""
    await mesh.enqueue("busy")
    await mesh.enqueue("busy")
    seen = await mesh.status.overview()
    (one,) = seen.capabilities
    others = tuple(replace(one, capability=f"idle-{n}", waiting=1, oldest=n / 1000) for n in range(LISTED + 9))
    names = ["busy", *(other.capability for other in others)]
    numbers = RunNumbers({}, {}, True, {})
    totals = {name: {"succeeded": 1, "run_to_0.1": 1} for name in names}
    found = parsed(prometheus_text(metrics_of(replace(seen, capabilities=(one, *others)), numbers, totals, []), "m"))
    assert found["streammesh_tasks_waiting", "busy"] == 2
    assert found["streammesh_metrics_folded",] == 10
    assert all(found["streammesh_tasks_finished_total", name, "succeeded"] == 1 for name in names)
    assert found["streammesh_task_duration_seconds_bucket", "other", "0.05"] == 0
    assert found["streammesh_task_duration_seconds_bucket", "other", "0.1"] == 10
    assert all(found["streammesh_tasks_waiting", name] for name in names)


async def test_tasks_blocked_by_a_limit_do_not_count_as_runnable(mesh: Mesh) -> None:
    agent, go_on = Agent("till", slots=9), asyncio.Event()
    agent.limit("till", concurrency=3)
    agent.limit("bank", rate=(2, 3600), burst=2)

    @agent.capability("charge", limits=["till"])
    async def charge() -> None:
        await go_on.wait()

    @agent.capability("transfer", limits=["bank"])
    async def transfer() -> None:
        await go_on.wait()

    serving = asyncio.create_task(agent.serve(mesh))
    for _ in range(8):
        await mesh.enqueue("charge")
        await mesh.enqueue("transfer")

    async def held() -> bool:
        found = await scraped(mesh)
        return (
            found["streammesh_limit_slots_used", "till"] == found["streammesh_limit_slots", "till"] == 3
            and found["streammesh_tasks_runnable", "charge"] == 3
            and found["streammesh_tasks_runnable", "transfer"] == 2
            and found["streammesh_tasks_waiting", "charge"] == found["streammesh_limit_waiting", "till"] == 5
        )

    await eventually(held)
    await mesh.limits.set("till", concurrency=0)
    await mesh.limits.set("bank", concurrency=1, rate=(1000, 1))
    go_on.set()

    async def closed() -> bool:
        found = await scraped(mesh)
        return found["streammesh_tasks_runnable", "charge"] == 0 and found["streammesh_tasks_waiting", "charge"] == 5

    await eventually(closed)
    await mesh.limits.reset("till")
    agent.stop()
    await serving
