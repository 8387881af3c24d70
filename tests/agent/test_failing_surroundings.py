"""Lifespans, and code around runs, that fail: it is told, and it holds up nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Mesh, Run, Work
from streammesh.inspection.run_explain import RunExplainer
from streammesh.testing import working
from tests.support.eventually import eventually


def leaking(when: str) -> Agent:
    agent = Agent("shop")
    agent.capability("nothing")(lambda: None)

    @agent.lifespan
    async def opened() -> AsyncIterator[None]:
        if when != "opens":
            yield
        raise asyncio.CancelledError

    return agent


async def test_a_cancellation_out_of_a_lifespan_that_opens_is_an_error(mesh: Mesh) -> None:
    with pytest.raises(RuntimeError, match="raised an unexpected CancelledError"):
        await leaking("opens").serve(mesh, burst=True)


async def test_one_of_a_lifespan_that_closes_is_logged(mesh: Mesh, caplog: pytest.LogCaptureFixture) -> None:
    await leaking("closes").serve(mesh, burst=True)
    assert "raised an unexpected CancelledError while closing" in caplog.text


async def test_a_run_around_which_code_fails_waits_in_the_server(mesh: Mesh) -> None:
    agent, away = Agent("shop"), [True]

    @agent.around
    async def session(work: Work) -> AsyncIterator[None]:
        if away:
            raise ConnectionError("the database is away")
        yield

    @agent.workflow("report")
    async def report(run: Run) -> str:
        return "done"

    async with working(mesh, agent):
        run = await mesh.start("report")

        async def waits() -> bool:
            return "retrying in" in (await RunExplainer(mesh.store, mesh.keys).explain(run.id)).text

        await eventually(waits)
        away.clear()
        assert await run.result(30) == "done"
