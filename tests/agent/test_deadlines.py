"""Task deadlines are decided by the timer that fired, not by a second reading of a drifting clock."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest
import tenacity

from streammesh import Agent, Mesh, Run, TaskState
from streammesh.errors import InvalidPayload, TaskExpired
from streammesh.inspection.task_explain import TaskExplainer
from streammesh.testing.until_idle import run_until_idle, working
from tests.agent.near_deadline import near_deadline
from tests.support.eventually import eventually


async def test_running_task_expires_even_if_the_agent_underestimates_the_redis_time(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent's idea of the server's clock moves with every beat: found by a chaos run, where such tasks died as
    failed.
    """
    agent = Agent("ann")

    @agent.capability("ponder")
    async def ponder() -> None:
        await asyncio.Event().wait()

    serving = asyncio.create_task(agent.serve(mesh))
    await eventually(lambda: agent.serving)
    # When the timer fires, the estimate is still before the deadline.
    task = await mesh.enqueue("ponder", {}, deadline=near_deadline(monkeypatch, 0.05))
    with pytest.raises(TaskExpired, match="while it ran"):
        await task.result(timeout=30)
    agent.stop()
    await serving


async def test_task_expires_even_if_no_running_agent_offers_its_capability(mesh: Mesh) -> None:
    agent = Agent("ann")

    @agent.workflow("asks")
    async def asks(run: Run) -> str:
        try:
            return str(await run.call("nobody-has-it", deadline=0.3))
        except TaskExpired as error:
            return str(error)

    serving = asyncio.create_task(agent.serve(mesh))
    task = await mesh.enqueue("nobody-has-it", {}, deadline=0.3)
    with pytest.raises(TaskExpired, match="before it could start"):
        await task.result(timeout=10)
    assert "before it could start" in await (await mesh.start("asks")).result(timeout=10)
    late = await mesh.enqueue("nobody-has-it", {}, deadline=300)
    assert "; it expires in " in (await TaskExplainer(mesh.store, mesh.keys).explain(late.id)).text
    agent.stop()
    await serving


@pytest.mark.parametrize("deadline", ["99999999999999.5", "9e99", "99999999999999x"])
async def test_task_added_by_xadd_with_a_non_integer_deadline_ends_dead_or_expired(mesh: Mesh, deadline: str) -> None:
    agent = Agent("ann")

    @agent.capability("ponder")
    async def ponder() -> None: ...

    await mesh.store.command("XADD", mesh.keys.tasks("ponder"), "*", "payload", "{}", "deadline", deadline, "id", "odd")
    serving = asyncio.create_task(agent.serve(mesh))

    async def ended() -> bool:
        return (
            bool(await mesh.store.command("EXISTS", mesh.keys.task("odd")))
            and (await mesh.queue.record("odd")).state.final
        )

    await eventually(ended)
    assert (await mesh.queue.record("odd")).state in (TaskState.DEAD, TaskState.EXPIRED)
    agent.stop()
    await serving


LONG_AGO = [
    datetime(1900, 1, 1, tzinfo=UTC),
    datetime(1969, 12, 31, 23, 59, tzinfo=UTC),
    datetime.min.replace(tzinfo=UTC),
]


@pytest.mark.parametrize("point", LONG_AGO, ids=str)
async def test_deadline_before_1970_counts_as_expired(mesh: Mesh, point: datetime) -> None:
    agent, ran = Agent("ann"), list[str]()

    @agent.capability("ponder")
    async def ponder() -> None:
        ran.append("a task whose deadline has passed")

    task = await mesh.enqueue("ponder", {}, deadline=point)
    await run_until_idle(mesh, agent)
    with pytest.raises(TaskExpired, match="before it could start"):
        await task.result(timeout=30)
    with pytest.raises(InvalidPayload, match="after its deadline"):
        await mesh.enqueue("ponder", {}, delay=1, deadline=point)
    at_once = await mesh.enqueue("ponder", {}, at=point, id="at-once")
    await run_until_idle(mesh, agent)
    await at_once.result(timeout=30)
    assert len(ran) == 1


async def test_task_that_expires_between_attempts_reports_its_last_error(mesh: Mesh, mesh_clock) -> None:
    agent = Agent("ann")

    @agent.capability("flaky", retry=tenacity.Retrying(wait=tenacity.wait_fixed(7200)))
    async def flaky() -> None:
        raise ConnectionError("no route")

    async with working(mesh, agent):
        task = await mesh.enqueue("flaky", deadline=3600)
        await eventually(lambda: mesh.tasks("delayed"))
        await mesh_clock.jump(seconds=3601)
        with pytest.raises(TaskExpired, match="before its next attempt") as raised:
            await task.result(30)
    assert raised.value.attempts == 1
    assert "ConnectionError: no route" in raised.value.detail
