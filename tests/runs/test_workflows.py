"""Workflow basics: calls, steps, timers and signals are journaled, so any agent can continue the run."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from redis.asyncio import Redis

from streammesh import Mesh, Run
from streammesh.agent.claiming.outcome import Complete
from streammesh.errors import RunFailed, StepFailed, TaskExpired
from tests.support.library import library, reaches, whats
from tests.support.run_ids import made
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

# -- a first workflow


async def test_workflow_calls_capabilities_and_returns_their_result(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("quadruple")
    async def quadruple(run: Run, n: int) -> int:
        doubled = await run.call("double", n=n)
        return int(await run.call("double", n=doubled))

    await serve(agent)
    run = await mesh.start("quadruple", n=3, id="first")
    assert await run.result(10) == 12
    assert await whats(run) == ["start", "call", "done", "call", "done", "end"]


async def test_journal_records_are_readable_json(mesh: Mesh, serve: Serve, redis: Redis) -> None:
    agent = library()

    @agent.workflow("once")
    async def once(run: Run) -> int:
        return int(await run.call("double", n=1))

    await serve(agent)
    run = await mesh.start("once", id="story")
    await run.result(10)
    lines = await redis.lrange(mesh.keys.journal("story"), 0, -1)
    call = '{"what":"call","path":"double.0","name":"double","payload":{"n":1},'
    task = await made(mesh, "story", "double.0")
    assert lines[1] == call + f'"args":"K_0U9D0X_HzqJOCReoh5tL","task":"{task}","retry":0,"after":0}}'
    assert str(lines[2]).startswith('{"what":"done","of":"double.0","result":2,"at":"')


async def test_gather_runs_steps_concurrently(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("all")
    async def everything(run: Run, numbers: list[int]) -> list[int]:
        return list(await asyncio.gather(*(run.call("double", n=n) for n in numbers)))

    await serve(agent)
    assert await (await mesh.start("all", numbers=[1, 2, 3])).result(10) == [2, 4, 6]


async def test_map_limits_concurrent_calls(mesh: Mesh, serve: Serve) -> None:
    agent = library()
    now, most = 0, 0

    @agent.capability("count")
    async def count(n: int) -> int:
        nonlocal now, most
        now, most = now + 1, max(most, now + 1)
        await asyncio.sleep(0.01)
        now -= 1
        return n

    @agent.workflow("counting")
    async def counting(run: Run) -> list[int]:
        return await run.map("count", [{"n": n} for n in range(9)], limit=3)

    await serve(agent)
    assert await (await mesh.start("counting")).result(10) == list(range(9))
    assert 1 <= most <= 3


async def test_local_step_runs_its_side_effect_once(mesh: Mesh, serve: Serve) -> None:
    agent, written = library(), list[str]()

    @agent.workflow("write")
    async def write(run: Run) -> int:
        await run.step(written.append, "a line")
        return int(await run.call("double", n=len(written)))

    await serve(agent)
    run = await mesh.start("write")
    assert await run.result(10) == 2
    assert written == ["a line"]
    assert "step" in await whats(run)


async def test_failed_step_raises_where_it_is_awaited(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("try")
    async def attempt(run: Run) -> str:
        try:
            await run.call("refuse")
        except StepFailed as error:
            return f"told: {error}"
        return "never"

    await serve(agent)
    assert "told: " in await (await mesh.start("try")).result(10)


async def test_workflow_exception_reaches_the_caller_as_run_failed(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("fail")
    async def fail(run: Run) -> None:
        raise LookupError("no such book")

    await serve(agent)
    with pytest.raises(RunFailed, match="LookupError: no such book"):
        await (await mesh.start("fail")).result(10)


# -- time and chance


async def test_sleep_is_stored_as_a_timer_in_redis(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("nap")
    async def nap(run: Run, seconds: float) -> float:
        began = run.now()
        await asyncio.sleep(seconds)
        return (run.now() - began).total_seconds()

    await serve(agent)
    assert await (await mesh.start("nap", seconds=0.05)).result(10) >= 0.05
    long = await mesh.start("nap", seconds=86_400 * 30)
    await reaches(long, "parked")
    assert list((await long.head()).open) == ["timer.0"]
    await long.terminate()


async def test_sleep_until_waits_for_an_absolute_time(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("until")
    async def until(run: Run, at: str) -> bool:
        await run.sleep_until(datetime.fromisoformat(at))
        return run.now() >= datetime.fromisoformat(at)

    await serve(agent)
    soon = datetime.now(UTC) + timedelta(seconds=0.1)
    assert await (await mesh.start("until", {"at": soon.isoformat()})).result(10) is True


async def test_timeout_cancels_the_task_of_a_call(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("impatient")
    async def impatient(run: Run) -> str:
        try:
            async with asyncio.timeout(0.05):
                await run.call("nobody-does-this")
        except TimeoutError:
            return "gave up"
        return "never"

    await serve(agent)
    run = await mesh.start("impatient", id="impatient")
    assert await run.result(10) == "gave up"
    assert (await mesh.task(await made(mesh, "impatient", "nobody-does-this.0")).record()).state == "cancelled"


async def test_random_values_are_the_same_in_every_replay(mesh: Mesh, serve: Serve) -> None:
    agent, seen = library(), []

    @agent.workflow("dice")
    async def dice(run: Run) -> None:
        seen.append((run.random().random(), str(run.uuid()), run.now()))
        await run.signal("again")

    await serve(agent)
    run = await mesh.start("dice")
    await reaches(run, "parked")
    await run.signal("again")
    await run.result(10)
    assert len(seen) == 2
    assert seen[0] == seen[1]


# -- signals


@pytest.mark.parametrize("early", [True, False], ids=["before", "after"])
async def test_a_signal_may_come_before_or_after_it_is_waited_for(mesh: Mesh, serve: Serve, early: bool) -> None:
    agent = library()

    @agent.workflow("approval")
    async def approval(run: Run) -> Any:
        return await run.signal("approved")

    run = await mesh.start("approval")
    if early:
        await run.signal("approved", {"by": "ada"})
    await serve(agent)
    if not early:
        await reaches(run, "parked")
        await run.signal("approved", {"by": "ada"})
    assert await run.result(10) == {"by": "ada"}


async def test_run_receives_signals_passed_to_start_and_ignores_a_duplicate_signal_id(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("collect")
    async def collect(run: Run, count: int) -> list[Any]:
        return [await run.signal("item") for _ in range(count)]

    run = await mesh.start("collect", count=3, signals=[("item", 1)])
    assert await run.signal("item", 2, id="two") == "ok"
    assert await run.signal("item", 2, id="two") == "duplicate"
    await run.signal("item", 3)
    await serve(agent)
    assert await run.result(10) == [1, 2, 3]
    assert await run.signal("item", 4) == "closed"


@pytest.mark.parametrize("left", [0.05, -1.5], ids=["soon", "over"])
async def test_waiting_for_a_signal_or_an_answer_can_time_out(mesh: Mesh, serve: Serve, left: float) -> None:
    """The rest of a longer time may be less than nothing: then it is over at once."""
    agent = library()

    @agent.workflow("patience")
    async def patience(run: Run) -> list[str]:
        said = []
        for wait, name, timeout in ((run.signal, "approved", left), (run.ask, "Is it?", timedelta(seconds=left))):
            try:
                said.append(str(await wait(name, timeout=timeout)))
            except TimeoutError:
                said.append("nobody")
        with pytest.raises(TaskExpired):
            await run.call("nobody-offers-it", deadline=left)
        return said

    await serve(agent)
    assert await (await mesh.start("patience")).result(20) == ["nobody", "nobody"]


async def test_a_run_gets_the_result_of_a_task_that_expires_while_it_is_settled(mesh, serve, monkeypatch):
    """Redis 7.0 deletes the record of a task with retention=0 at once if its clock ticks during PEXPIRE."""
    agent = library()
    monkeypatch.setattr(Complete, "args", lambda outcome: ("complete", outcome.result, 0, ""))

    @agent.workflow("once")
    async def once(run):
        return await run.call("double", n=1)

    await serve(agent)
    assert await (await mesh.start("once")).result(30) == 2
