"""The metrics of finished runs, their durations and failed local steps."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import StepFailed
from streammesh.inspection.metrics.prometheus_text import LISTED, prometheus_text, run_metrics
from streammesh.inspection.runs.run_statistics import RUN_BOUNDS, RUN_ENDS
from streammesh.wire.times import iso
from tests.inspection.test_metrics import parsed, scraped
from tests.support.library import reaches
from tests.support.serving import Serve


def support(broken: set[int]) -> Agent:
    agent = Agent("support")

    async def save(number: int) -> None:
        if number in broken:
            raise ValueError("no such table")

    async def ticket(run: Run, number: int) -> None:
        await run.step(save, number)

    @agent.workflow("tolerant")
    async def tolerant(run: Run) -> None:
        for number in sorted(broken):
            with suppress(StepFailed):
                await run.step(save, number)
        await run.signal("close")

    agent.workflow("ticket")(ticket)
    agent.workflow("ticket", version=2)(ticket)
    return agent


async def ends(mesh: Mesh, workflow: str) -> list[float]:
    found = await scraped(mesh)
    return [found["streammesh_runs_finished_total", workflow, end] for end in RUN_ENDS]


@pytest.mark.sharded
async def test_local_step_failures_are_counted_across_all_workflow_versions(mesh: Mesh, serve: Serve) -> None:
    await serve(support(set(range(7))))
    assert await ends(mesh, "ticket") == [0, 0, 0], "Prometheus needs a zero before the first failure"
    for number in range(9):
        run = await mesh.start("ticket", number=number, version=1 + number % 2)
        await reaches(run, "failed" if number < 7 else "succeeded")
    assert await ends(mesh, "ticket") == [2, 7, 0]
    found = await scraped(mesh)
    assert found["streammesh_local_steps_failed_total", "ticket"] == 7
    assert found["streammesh_run_duration_seconds_count", "ticket"] == 9


async def test_retrying_a_run_decreases_no_counter(mesh: Mesh, serve: Serve) -> None:
    broken = {1}
    await serve(support(broken))
    run = await mesh.start("ticket", number=1)
    await reaches(run, "failed")
    await run.retry()
    await reaches(run, "failed")
    broken.clear()
    await run.retry()
    await reaches(run, "succeeded")
    assert await ends(mesh, "ticket") == [1, 2, 0]
    assert (await scraped(mesh))["streammesh_local_steps_failed_total", "ticket"] == 2


async def test_failed_step_metric_counts_each_caught_failure_once_despite_replays(mesh: Mesh, serve: Serve) -> None:
    await serve(support({1, 2, 3}))
    run = await mesh.start("tolerant")
    await reaches(run, "parked")
    await run.signal("close")
    await reaches(run, "succeeded")
    assert await ends(mesh, "tolerant") == [1, 0, 0]
    assert (await scraped(mesh))["streammesh_local_steps_failed_total", "tolerant"] == 3


async def terminate_run_started_at(mesh: Mesh, started_at: str, workflow: str) -> float:
    """Return the run's duration in seconds, by the times in its record."""
    run = await mesh.start(workflow)
    await mesh.store.command("HSET", mesh.keys.run(run.id), "started_at", started_at)
    await run.terminate()
    finished_at = (await run.head()).fields["finished_at"]
    return (datetime.fromisoformat(finished_at) - datetime.fromisoformat(started_at)).total_seconds()


async def test_run_durations_are_counted_in_the_right_histogram_buckets(mesh: Mesh) -> None:
    durations = []
    for age in (0, *(bound * 1.01 for bound in RUN_BOUNDS)):
        durations.append(await terminate_run_started_at(mesh, iso(await mesh.status.now_ms() - age * 1000), "order"))
    found = await scraped(mesh)
    for bound in RUN_BOUNDS:
        expected = sum(duration <= bound for duration in durations)
        assert found["streammesh_run_duration_seconds_bucket", "order", f"{bound:g}"] == expected
    assert found["streammesh_run_duration_seconds_bucket", "order", "+Inf"] == len(durations)
    assert await ends(mesh, "order") == [0, 0, len(durations)]


async def test_durations_are_exact_across_months_and_leap_days(mesh: Mesh) -> None:
    for day in ("2023-12-31", "2024-01-01", "2024-02-29", "2024-03-01", "2025-02-28", "2025-08-09"):
        duration = await terminate_run_started_at(mesh, f"{day}T08:09:08.009Z", f"order-{day}")
        assert (await scraped(mesh))["streammesh_run_duration_seconds_sum", f"order-{day}"] == duration


def test_only_the_histograms_beyond_the_label_limit_are_aggregated_under_the_label_other() -> None:
    totals = {f"w{number:04}": {"failed": 1, "duration_to_1": 1} for number in range(LISTED + 3)}
    found = parsed(prometheus_text(run_metrics(totals), "m"))
    failed = {key[1]: value for key, value in found.items() if key[-1] == "failed"}
    assert (len(failed), found["streammesh_run_duration_seconds_count", "other"]) == (LISTED + 3, 3)
