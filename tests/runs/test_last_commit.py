"""A successful run is freed before its last commit is sent. Signals that arrive before that commit stay unread."""

from __future__ import annotations

import gc

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.inspection.runs.run_history import RunHistory
from streammesh.runs.engine.execution import Execution
from streammesh.runs.run_store import Commit, Journal
from tests.support.serving import serving


@pytest.mark.parametrize("early", [0, 1])
async def test_signals_that_arrive_as_a_run_finishes_are_recorded_as_unread_and_do_not_change_its_result(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, early: int
) -> None:
    agent, send, alive = Agent("shop"), Journal.commit, list[int]()

    @agent.workflow("order")
    async def order(run: Run) -> int:
        return await run.signal("paid", as_type=int)

    async def overtaken(journal: Journal, me: str, commit: Commit) -> list[str]:
        if commit.then == "succeeded" and len(alive) < 2:
            alive.append(sum(type(one) is Execution and one.id == commit.id for one in gc.get_objects()))
            await mesh.run(commit.id).signal("paid", 0)
        return await send(journal, me, commit)

    monkeypatch.setattr(Journal, "commit", overtaken)
    async with serving(mesh, agent):
        run = await mesh.start("order", signals=[("paid", 7), *[("paid", 0)] * early])
        assert await run.result(20) == 7
    assert alive == [early] * 2
    steps = (await RunHistory(mesh.store, mesh.keys).read(run.id)).steps
    assert [one.state for one in steps] == ["received", *["unread"] * (2 + early)]
