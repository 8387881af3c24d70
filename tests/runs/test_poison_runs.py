"""Runs whose agents died repeatedly are suspects. Suspects start one at a time, with a bounded wait."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Mesh, Run
from tests.support.eventually import eventually
from tests.support.serving import gated

pytestmark = pytest.mark.anyio


@contextlib.asynccontextmanager
async def suspects(url: str, namespace: str, deaths: int, begun: list[str], go: asyncio.Event) -> AsyncIterator[Mesh]:
    """Three runs whose step tells that it has begun, and waits; so many agents were lost with them before."""
    agent = Agent("tries")

    @agent.workflow("suspect")
    async def suspect(run: Run) -> str:
        async def step() -> str:
            begun.append(run.id)
            await go.wait()
            return run.id

        return str(await run.step(step))

    async with Mesh.connect(url, namespace=namespace) as mesh:
        for name in ("a", "b", "c"):
            await mesh.start("suspect", id=name)
            await mesh.store.command("HSET", mesh.keys.run(name), "deaths", deaths)
        async with gated(mesh, agent, go):
            yield mesh


async def test_runs_whose_agents_crashed_repeatedly_restart_one_at_a_time(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.claiming.suspects.SOLO_TURN_S", 60.0)
    begun: list[str] = []
    go = asyncio.Event()
    async with suspects(url, namespace, 2, begun, go) as mesh:
        await eventually(lambda: begun)
        # Whatever comes later is begun, and the others are held by then.
        other = await mesh.start("suspect", id="other")
        await eventually(lambda: "other" in begun)
        assert len(begun) == 2
        tried = [await mesh.store.command("HGET", mesh.keys.run(name), "tried") for name in ("a", "b", "c", "other")]
        assert tried.count("1") == 1
        assert tried[3] is None
        go.set()
        for name in ("a", "b", "c"):
            assert await mesh.run(name).result(30) == name
        assert await other.result(30) == "other"
        assert not {"deaths", "tried"} & (await mesh.run("a").head()).fields.keys()


async def test_runs_suspected_of_crashing_agents_do_not_wait_indefinitely_behind_a_slow_suspected_run(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.claiming.suspects.SOLO_TURN_S", 0.01)
    begun: list[str] = []
    go = asyncio.Event()
    async with suspects(url, namespace, 2, begun, go):
        await eventually(lambda: len(begun) == 3)


async def test_one_agent_crash_does_not_force_its_runs_to_resume_one_at_a_time(
    url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streammesh.agent.claiming.suspects.SOLO_TURN_S", 60.0)
    begun: list[str] = []
    go = asyncio.Event()
    async with suspects(url, namespace, 1, begun, go):
        await eventually(lambda: len(begun) == 3)


@pytest.mark.parametrize(("seconds", "deaths"), [(600, "1"), (0, None)])
async def test_crash_count_is_kept_while_a_step_suspected_of_the_crash_is_running(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, seconds: int, deaths: str | None
) -> None:
    monkeypatch.setattr("streammesh.agent.runs.local_steps.SUSPECTED_S", seconds)
    agent, go = Agent("tries"), asyncio.Event()

    async def convert() -> None:
        await go.wait()

    @agent.workflow("ticks")
    async def ticks(run: Run) -> None:
        step = asyncio.create_task(run.step(convert))
        for _ in range(2):
            await asyncio.wait([step], timeout=0.01)
            await run.step(int)
        run.set_status(ticked=True)
        await step

    run = await mesh.start("ticks")
    await mesh.store.command("HSET", mesh.keys.run(run.id), "deaths", 1)
    async with gated(mesh, agent, go):
        await eventually(run.status)
        assert (await run.head()).fields.get("deaths") == deaths
        go.set()
        await run.result(10)
        assert "deaths" not in (await run.head()).fields
