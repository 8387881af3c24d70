"""A workflow's `retention=` applies to every way in which a run can end."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.testing import run_until_idle

HOUR = 3600


@pytest.fixture
async def mesh(url: str, namespace: str) -> AsyncIterator[Mesh]:
    async with Mesh.connect(url, namespace=namespace, shards=4) as mesh:
        yield mesh


def loans(hours: int | None) -> Agent:
    agent, kept = Agent("loans"), dict[str, Any]({"retention": hours * HOUR} if hours else {})
    agent.limit("desk", concurrency=1, each="key")

    async def loan(run: Run) -> None:
        if await run.signal("end") == "fail":
            raise ValueError("declined")

    agent.workflow("loan", **kept)(loan)

    @agent.workflow("loan", version=2, limits=["desk"], **kept)
    async def limited(run: Run) -> None:
        await loan(run)

    @agent.workflow("parent", retention=60)
    async def parent(run: Run, close: Any, version: int) -> None:
        await run.child("loan", {}, id="child", version=version, close=close, key="busy")

    @agent.workflow("mover", retention=60)
    async def mover(run: Run) -> None:
        run.continue_as_new(limited)

    return agent


async def end_runs(mesh: Mesh, hours: int | None) -> list[str]:
    """End a run in each way, and return their IDs."""
    agent = loans(hours)
    await run_until_idle(mesh, agent)
    runs = {id: await mesh.start("loan", id=id) for id in ("succeeded", "failed", "cancelled", "parked", "paused")}
    holder = await mesh.start("loan", {}, id="busy:holder", version=2, key="busy")
    for id in ("busy:terminated", "busy:cancelled"):
        runs[id] = await mesh.start("loan", {}, id=id, version=2, key="busy")
    parents = [
        await mesh.start("parent", {"close": close, "version": version}, id=f"busy:{close}-{version}")
        for close in ("terminate", "cancel")
        for version in (1, 2)
    ]
    await run_until_idle(mesh, agent)
    for id, options in {"queued": {}, "delayed": {"delay": HOUR}, "late": {"deadline": 0.001}}.items():
        runs[id] = await mesh.start("loan", {}, id=id, **options)
    runs["moved"] = await mesh.start("mover", {}, id="busy:moved", key="busy")
    await runs["paused"].pause()
    for run in (*(runs[id] for id in ("parked", "paused", "queued", "busy:terminated")), *parents):
        await run.terminate()
    for id in ("cancelled", "delayed", "busy:cancelled"):
        await runs[id].cancel()
    await runs["succeeded"].signal("end", "return")
    await runs["failed"].signal("end", "fail")
    await run_until_idle(mesh, agent)
    await runs["moved"].terminate()
    await holder.terminate()
    return [*(run.id for run in runs.values()), holder.id, *(f"{parent.id}:child" for parent in parents)]


async def hours_kept(mesh: Mesh, id: str) -> set[int]:
    keys = mesh.keys.run(id), mesh.keys.journal(id)
    return {round(await mesh.store.command("PTTL", key) / 1000 / HOUR) for key in keys}


@pytest.mark.parametrize("hours", [2, 90 * 24, None])
async def test_every_ending_has_the_workflows_retention(mesh: Mesh, hours: int | None) -> None:
    ids = await end_runs(mesh, hours)
    assert {id: await hours_kept(mesh, id) for id in ids} == {id: {hours or 7 * 24} for id in ids}


@pytest.mark.parametrize(("options", "hours"), [({"retention": 5 * HOUR}, 5), ({"version": 3}, 7 * 24)])
async def test_own_retention_of_a_run_wins_and_an_unknown_version_has_the_default(
    mesh: Mesh, options: dict[str, Any], hours: int
) -> None:
    await run_until_idle(mesh, loans(2))
    run = await mesh.start("loan", {}, **options)
    await run.terminate()
    assert await hours_kept(mesh, run.id) == {hours}


async def test_run_that_started_before_the_declaration_has_the_latest_retention(mesh: Mesh) -> None:
    run = await mesh.start("loan")
    await run_until_idle(mesh, loans(2))
    await run_until_idle(mesh, loans(3))
    await run.terminate()
    assert await hours_kept(mesh, run.id) == {3}
