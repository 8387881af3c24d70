"""Failed tasks are retried by tenacity policies. Backoff is stored in Redis, so it survives agent restarts."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import pytest
import tenacity

from streammesh import Agent, Mesh, Reject, Retry, TaskContext, TaskState
from streammesh.errors import TaskDead, TaskFailed
from streammesh.handlers.handler import Isolation
from streammesh.testing.clock import MeshClock
from streammesh.testing.until_idle import run_until_idle
from tests.support.eventually import eventually
from tests.support.serving import Serve, serving

pytestmark = pytest.mark.sharded


async def unreachable() -> None:
    raise OSError("no route")


async def test_failed_task_is_not_retried_by_default(mesh: Mesh) -> None:
    agent = Agent("fragile")

    @agent.capability("break")
    async def fail() -> None:
        raise ValueError("no such luck")

    task = await mesh.enqueue("break")
    assert (await run_until_idle(mesh, agent)).attempts == 1
    with pytest.raises(TaskDead, match="ValueError: no such luck"):
        await task.result()


async def test_retries_option_counts_additional_attempts(mesh: Mesh) -> None:
    agent, attempts = Agent("stubborn"), []

    @agent.capability("try", retries=3)
    async def attempt(ctx: TaskContext) -> str:
        attempts.append((ctx.attempt, ctx.failures))
        if len(attempts) < 3:
            raise OSError("not yet")
        return "done"

    task = await mesh.enqueue("try")
    report = await run_until_idle(mesh, agent)
    assert attempts == [(1, 0), (2, 1), (3, 2)]
    assert (report.attempts, report.fired, await task.result()) == (3, 2, "done")


async def test_tenacity_policy_decides_which_errors_are_retried(mesh: Mesh) -> None:
    agent, seen = Agent("careful"), []
    policy = tenacity.Retrying(
        wait=tenacity.wait_fixed(60),
        stop=tenacity.stop_after_attempt(2),
        retry=tenacity.retry_if_exception_type(ConnectionError),
    )

    @agent.capability("fetch", retry=policy)
    async def fetch(url: str) -> None:
        seen.append(url)
        errors = {"flaky": ConnectionError("down"), "wrong": LookupError("404"), "again": tenacity.TryAgain("soon")}
        raise errors[url]

    flaky, wrong, again = [await mesh.enqueue("fetch", url=url) for url in ("flaky", "wrong", "again")]
    assert (await run_until_idle(mesh, agent)).dead == 3
    assert sorted(seen) == ["again", "again", "flaky", "flaky", "wrong"]
    for task, said in ((flaky, "ConnectionError: down"), (wrong, "LookupError: 404"), (again, "TryAgain: soon")):
        with pytest.raises(TaskDead, match=said):
            await task.result()


async def test_backoff_between_attempts_is_stored_in_redis(mesh: Mesh, serve: Serve) -> None:
    agent = Agent("patient")

    @agent.capability("fetch", retry=tenacity.Retrying(wait=tenacity.wait_fixed(60), stop=tenacity.stop_never))
    async def fetch() -> None:
        raise ConnectionError("down")

    await serve(agent)
    before = time.time()
    task = await mesh.enqueue("fetch")

    async def delayed() -> bool:
        return (await task.record()).state == TaskState.DELAYED

    await eventually(delayed)
    record = await task.record()
    assert (record.error, record.fields["failures"]) == ("ConnectionError: down", "1")
    assert "Traceback" in record.fields["error_detail"]
    assert before + 59 < int(record.fields["due"]) / 1000 < time.time() + 61
    await task.cancel()


async def test_raising_retry_does_not_count_as_a_failure(mesh: Mesh) -> None:
    """That is no failure, and costs nothing of the budget."""
    agent, attempts = Agent("busy"), []

    @agent.capability("poll")
    async def poll(ctx: TaskContext) -> str:
        attempts.append((ctx.attempt, ctx.failures))
        if ctx.attempt < 4:
            raise Retry(after=3600, reason="not ready")
        return "ready"

    task = await mesh.enqueue("poll")
    await run_until_idle(mesh, agent)
    assert (await task.result(), attempts) == ("ready", [(1, 0), (2, 0), (3, 0), (4, 0)])


async def test_rejected_task_fails_without_a_retry_or_dead_letter(mesh: Mesh) -> None:
    """An answer, not an accident: no retries, and no dead letter."""
    agent = Agent("strict")

    @agent.capability("approve", retries=5)
    async def approve(amount: int) -> None:
        raise Reject(f"{amount} is too much")

    task = await mesh.enqueue("approve", amount=10_000)
    report = await run_until_idle(mesh, agent)
    assert (report.attempts, report.failed, await mesh.dead.counts()) == (1, 1, {})
    with pytest.raises(TaskFailed, match="10000 is too much"):
        await task.result()


@pytest.mark.parametrize("isolation", ["inline", "process"])
@pytest.mark.parametrize(
    "stop", [tenacity.stop_after_delay(900), tenacity.stop_before_delay(1500)], ids=["after", "before"]
)
@pytest.mark.full
async def test_tenacity_stop_after_delay_counts_from_the_first_attempt_and_not_from_enqueue(
    mesh: Mesh, mesh_clock: MeshClock, isolation: Isolation, stop: Any
) -> None:
    """And not when the task was enqueued, nor anew with each attempt."""
    task = await mesh.enqueue("fetch")
    await mesh_clock.jump(hours=1)
    agent = Agent("fetcher", slots=1)
    policy = tenacity.Retrying(stop=stop, wait=tenacity.wait_fixed(600))
    agent.capability("fetch", isolation=isolation, retry=policy)(unreachable)
    for attempt in (1, 2, 3):

        async def has_failed(attempt: int = attempt) -> bool:
            record = await task.record()
            return record.attempt == attempt and record.state != "running"

        # A new agent reads the moved clock immediately.
        async with serving(mesh, agent):
            await eventually(has_failed)
        await mesh_clock.jump(seconds=600)
    with pytest.raises(TaskDead, match="no route") as caught:
        await task.result(timeout=30)
    assert caught.value.attempts == 3


@pytest.mark.parametrize("wait", [timedelta(minutes=1), -5.0], ids=["timedelta", "in-the-past"])
async def test_task_is_retried_even_if_the_retry_policy_returns_a_timedelta_or_negative_backoff(
    mesh: Mesh, wait: Any
) -> None:
    agent = Agent("fetcher")
    policy = tenacity.Retrying(stop=tenacity.stop_after_attempt(3), wait=lambda _: wait)
    agent.capability("fetch", retry=policy)(unreachable)
    await mesh.enqueue("fetch")
    assert (await run_until_idle(mesh, agent)).attempts == 3


async def test_retries_stop_when_the_total_backoff_exceeds_the_limit_of_the_retry_policy(
    mesh: Mesh, serve: Serve
) -> None:
    agent = Agent("fetcher")
    policy = tenacity.Retrying(stop=lambda on: on.idle_for > 0.1 or on.attempt_number > 9, wait=lambda _: 0.1)
    agent.capability("fetch", retry=policy)(unreachable)
    await serve(agent)
    with pytest.raises(TaskDead) as caught:
        await mesh.call("fetch", timeout=20)
    assert caught.value.attempts in (2, 3)
