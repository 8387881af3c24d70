"""Declared schedules and limits across rollouts and rollbacks."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent import live_declarations
from streammesh.errors import ScheduleNotFound
from tests.support.eventually import eventually
from tests.support.serving import seen_ready, serving

CANARY = """
from streammesh import Agent
agent = Agent("billing")
agent.limit("bank", concurrency=50)
agent.capability("charge", limits=["bank"])(lambda: None)
agent.run(URL, namespace=SPACE)
"""


@pytest.fixture(autouse=True)
def checks(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The ID of the agent, for each completed check. Checks come quickly."""
    monkeypatch.setattr(live_declarations, "TICK", 0.02)
    monkeypatch.setattr(live_declarations, "SETTLE", 0.1)
    done: list[str] = []
    check = live_declarations.LiveDeclarations._check

    async def counted(self: live_declarations.LiveDeclarations) -> None:
        await check(self)
        done.append(self._me)

    monkeypatch.setattr(live_declarations.LiveDeclarations, "_check", counted)
    return done


def release(version: int = 1, *, name: str = "billing", scheduled: bool = True, **limit: Any) -> Agent:
    agent = Agent(name)
    if limit:
        agent.limit("bank", **limit)
    agent.capability("charge", limits=["bank"] if limit else [])(lambda: None)

    @agent.workflow("invoices", version=version)
    async def invoices(run: Run) -> int:
        return version

    if scheduled:
        agent.every(days=1)(invoices)
    return agent


@asynccontextmanager
async def deployed(mesh: Mesh, agent: Agent) -> AsyncIterator[str]:
    async with serving(mesh, agent):
        yield await seen_ready(mesh, agent)


async def declared(mesh: Mesh) -> tuple[object, ...]:
    """The schedule's version, and the limit's concurrency and capabilities."""
    schedule, limit = await mesh.schedules.named("invoices").record(), await mesh.limits.get("bank")
    assert limit is not None
    return schedule.fields["version"], limit.concurrency, limit.capabilities


async def becomes(mesh: Mesh, *expected: object) -> None:
    async def same() -> bool:
        assert await declared(mesh) == expected
        return True

    await eventually(same)


async def make_due(mesh: Mesh, name: str) -> None:
    """Move a daily schedule one day into the past, so that its next occurrence is overdue."""
    key = mesh.keys.schedule(name)
    await mesh.store.command("HINCRBY", key, "anchor", -86_400_000)
    await mesh.store.command("HINCRBY", key, "next", -86_400_000)


@pytest.mark.parametrize("limit", [{"concurrency": 50}, {"concurrency": 2, "each": "key"}, {}])
async def test_a_rollback_restores_schedules_and_limits(mesh: Mesh, checks: list[str], limit: dict[str, Any]) -> None:
    async with deployed(mesh, release(1, concurrency=2)) as stable:
        next_at = (await mesh.schedules.named("invoices").record()).next_at
        # A check that overlaps the next agent's start can undo that agent's declarations until the following check.
        await eventually(lambda: checks.count(stable) >= 2)
        async with deployed(mesh, release(2, **limit)):
            checks.clear()
            await eventually(lambda: stable in checks)
            assert await declared(mesh) == ("2", limit.get("concurrency", 2), ("charge",))
        await becomes(mesh, "1", 2, ("charge",))
        assert [one.each for one in await mesh.limits.all()] == [False]
        assert (await mesh.schedules.named("invoices").record()).next_at == next_at


async def test_a_rollback_removes_a_limit_that_the_canary_added(mesh: Mesh) -> None:
    async with deployed(mesh, release(1)):
        async with deployed(mesh, release(1, rate=(1, 3600))):
            tasks = await mesh.enqueue_many("charge", [{}] * 3)
        await asyncio.gather(*(task.result(timeout=30) for task in tasks))


@pytest.mark.full
async def test_limits_are_restored_after_a_canary_is_killed(
    mesh: Mesh, script: Callable[[str], subprocess.Popen[str]]
) -> None:
    async with deployed(mesh, release(1, concurrency=2)):
        canary = script(CANARY)
        await becomes(mesh, "1", 50, ("charge",))
        canary.kill()
        await becomes(mesh, "1", 2, ("charge",))


async def test_checking_declared_schedules_does_not_reread_the_agent_list_after_a_newer_agent_joins(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each membership change would cost a read of every card by every agent."""
    monkeypatch.setattr(live_declarations, "TICK", 3600)
    agent = release(1, concurrency=2)
    async with deployed(mesh, agent) as old, deployed(mesh, release(2, concurrency=50)) as new:
        await eventually(lambda: mesh.roster.get(new))
        assert agent.serving is not None
        with monkeypatch.context() as patch:
            patch.setattr(mesh.roster, "look", None)
            patch.setattr(mesh.registry, "agents", None)
            declared, run_limits = agent.serving._declared, agent.serving._run_limits
            await live_declarations.LiveDeclarations(mesh, old, declared, run_limits)._check()


async def test_an_operators_changes_survive_a_rollback(mesh: Mesh, checks: list[str]) -> None:
    async with deployed(mesh, release(1, concurrency=2)) as stable:
        async with deployed(mesh, release(2, concurrency=50)):
            await mesh.limits.set("bank", concurrency=7)
            await mesh.schedule("invoices", workflow="invoices", version=3, cron="@daily")
        checks.clear()
        await eventually(lambda: stable in checks)
        assert await declared(mesh) == ("3", 7, ("charge",))
        await mesh.limits.reset("bank")
        await becomes(mesh, "3", 2, ("charge",))


@pytest.mark.parametrize("removes", [False, True], ids=["replaces", "removes"])
async def test_an_operators_change_survives_a_restore_that_has_already_read_the_schedule(
    mesh: Mesh, checks: list[str], monkeypatch: pytest.MonkeyPatch, removes: bool
) -> None:
    put, acted = mesh.schedules.put, asyncio.Event()

    async def after_the_operator(name: str, **options: Any) -> Any:
        if options.get("declared") and not acted.is_set():
            await (mesh.schedules.named(name).remove() if removes else put(name, workflow=name, version=3, every=600))
            checks.clear()
            acted.set()
        return await put(name, **options)

    async with deployed(mesh, release(1)) as stable:
        monkeypatch.setattr(mesh.schedules, "put", after_the_operator)
        # Any membership change makes the agent restore its schedules.
        async with deployed(mesh, release(name="other", scheduled=False)):
            await eventually(lambda: acted.is_set() and stable in checks)
    if removes:
        with pytest.raises(ScheduleNotFound):
            await mesh.schedules.read("invoices")
    else:
        assert (await mesh.schedules.named("invoices").record()).fields["version"] == "3"


@pytest.mark.parametrize(("other_agent", "skipped"), [(False, 0), (True, 1)])
async def test_schedule_waits_for_a_run_of_a_rolled_back_version_only_if_an_agent_offers_that_version(
    mesh: Mesh, caplog: pytest.LogCaptureFixture, other_agent: bool, skipped: int
) -> None:
    agent = Agent("other")

    @agent.workflow("invoices", version=2 if other_agent else 1)
    async def invoices(run: Run) -> None:
        await run.step(asyncio.sleep, 3600 if other_agent else 0)

    schedule = await mesh.schedule("invoices", workflow="invoices", version=2, every=86_400)
    run = await schedule.run_now()
    await mesh.schedule("invoices", workflow="invoices", version=1, every=86_400)
    await make_due(mesh, "invoices")
    async with deployed(mesh, agent):
        await mesh.schedules.fire("invoices")
        await mesh.run(run).cancel()
    record = await schedule.record()
    assert (record.fired, record.skipped) == (2 - skipped, skipped)
    assert (f"no longer waits for {run}" in caplog.text) is not other_agent


@pytest.mark.parametrize("change", [{"version": 2}, {"input": {"full": True}}, {"jitter": 0.001}, {"overlap": "allow"}])
async def test_changing_a_schedule_keeps_its_overdue_occurrence(mesh: Mesh, change: dict[str, Any]) -> None:
    schedule = await mesh.schedule("backup", workflow="backup", every=86_400)
    await make_due(mesh, "backup")
    due = (await schedule.record()).next_at
    assert due is not None
    assert (await mesh.schedule("backup", workflow="backup", every=86_400, **change)).verdict == "changed"
    await mesh.schedules.fire("backup")
    record = await schedule.record()
    assert (record.last, record.next_at) == (f"backup~{due:%Y%m%dT%H%M%SZ}", due + timedelta(days=1))


async def test_redeploying_an_interval_schedule_resets_its_timer_only_if_the_period_changed(mesh: Mesh) -> None:
    schedule = await mesh.schedule("backup", workflow="backup", every=86_400)
    for field in ("anchor", "next"):
        await mesh.store.command("HINCRBY", mesh.keys.schedule("backup"), field, -3_600_000)
    (due,) = await schedule.next()
    await schedule.pause()
    await mesh.schedule("backup", workflow="backup", every=86_400, version=2)
    await schedule.resume()
    await mesh.schedule("backup", workflow="backup", every=86_400, end=datetime.now(UTC) + timedelta(days=9))
    assert await schedule.next() == [due]
    await mesh.schedule("backup", workflow="backup", every=86_401)
    assert (await schedule.next())[0] > due + timedelta(minutes=59)


async def test_undeclared_schedule_of_another_agent_name_logs_one_warning(
    mesh: Mesh, checks: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    await mesh.schedule("by-hand", workflow="invoices", cron="@yearly")
    async with deployed(mesh, release(name="billing-7f9c")) as old:
        await eventually(lambda: checks.count(old) >= 2)
        assert "no live agent declares" not in caplog.text
    async with deployed(mesh, release(name="billing-b21d", scheduled=False)) as new:
        await eventually(lambda: "streammesh schedule rm invoices" in caplog.text)
        assert await mesh.schedules.stale(await mesh.agents()) == []
        checks.clear()
        await mesh.store.command("XADD", mesh.keys.members, "*", "type", "left", "agent", "another.0")
        await eventually(lambda: checks.count(new) >= 2)
    assert [one.levelname for one in caplog.records if "no live agent declares" in one.getMessage()] == ["WARNING"]
