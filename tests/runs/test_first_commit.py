"""An activation reads the records that arrived after its claim with its first commit, which may wait for a step."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.agent.runs import run_activation
from streammesh.agent.runs.run_activation import RunActivation
from streammesh.errors import RunCancelled
from streammesh.runs.run_store import Commit, Journal
from tests.support.serving import serving


async def forever() -> None:
    await asyncio.Event().wait()


async def test_run_with_one_quick_step_needs_only_two_journal_writes(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent, send, commits = Agent("shop"), Journal.commit, list[tuple[str, int]]()

    @agent.workflow("order")
    async def order(run: Run) -> int:
        return await run.step(abs, -1)

    def counted(journal: Journal, me: str, commit: Commit) -> Any:
        commits.append((commit.then, len(commit.records)))
        return send(journal, me, commit)

    monkeypatch.setattr(run_activation, "PEEK_DELAY_S", 600.0)
    monkeypatch.setattr(Journal, "commit", counted)
    async with serving(mesh, agent):
        assert await (await mesh.start("order")).result(20) == 1
    assert commits == [("continue", 1), ("succeeded", 0)]


@pytest.mark.parametrize("event", ["signal", "cancel"])
async def test_signal_or_cancellation_sent_just_before_replay_is_delivered_without_waiting_for_a_step(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    agent, load = Agent("shop"), RunActivation._load

    @agent.workflow("order")
    async def order(run: Run) -> Any:
        step = asyncio.create_task(run.step(forever))
        paid = await run.signal("paid")
        step.cancel()
        return paid

    async def overtaken(activation: RunActivation) -> None:
        await (mesh.run("o1").signal("paid", 7) if event == "signal" else mesh.run("o1").cancel())
        await load(activation)

    monkeypatch.setattr(RunActivation, "_load", overtaken)
    monkeypatch.setattr(RunActivation, "_on_notification", lambda activation, answer: None)
    async with serving(mesh, agent):
        run = await mesh.start("order", id="o1")
        if event == "signal":
            assert await run.result(20) == 7
        else:
            with pytest.raises(RunCancelled):
                await run.result(20)
