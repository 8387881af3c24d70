"""A named child does not start again after its record has expired."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import StepFailed
from streammesh.testing import assert_replays, run_until_idle

LARGE = "x" * 20_000


@pytest.mark.parametrize("mesh", [4], indirect=True)
async def test_the_parents_journal_answers_for_an_expired_child(mesh: Mesh) -> None:
    agent, charged = Agent("billing"), []

    async def charge(id: str) -> None:
        charged.append(id)

    @agent.workflow("bill")
    async def bill(run: Run, case: str) -> str:
        await run.step(charge, run.id)
        if case == "failed":
            raise ValueError("declined")
        if case == "abandoned":
            await run.signal("go")
        return LARGE if case == "large" else "paid"

    async def ask(run: Run, case: str, **options: Any) -> str:
        try:
            return str(await run.child("bill", id="bill", case=case, **options))
        except StepFailed as error:
            return str(error)

    @agent.workflow("month")
    async def month(run: Run) -> list[str]:
        with suppress(TimeoutError):
            async with asyncio.timeout(60):
                await ask(run, run.id, wait=run.id != "detached", close="abandon")
        await run.signal("again")
        case = "changed" if run.id == "other" else run.id
        return [await ask(run, case, wait=False), await ask(run, case), await ask(run, case)][1:]

    expected = {
        "awaited": "paid",
        "detached": "paid",
        "large": LARGE,
        "failed": "ValueError: declined",
        "other": "already exists with another input",
        "abandoned": "whose outcome has expired",
    }
    runs = [await mesh.start("month", id=id) for id in expected]
    await run_until_idle(mesh, agent)
    await mesh.run("abandoned:bill").signal("go")
    await run_until_idle(mesh, agent)
    for run in runs:
        await mesh.store.command("DEL", mesh.keys.run(f"{run.id}:bill"), mesh.keys.journal(f"{run.id}:bill"))
        await run.signal("again")
    await run_until_idle(mesh, agent)
    assert sorted(charged) == sorted(f"{id}:bill" for id in expected)
    for run in runs:
        assert [expected[run.id] in answer for answer in await run.result(0)] == [True, True], run.id
        assert_replays(agent, await run.history(), id=run.id)
