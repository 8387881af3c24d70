"""Errors in lifespans and run middleware are reported, and block no other work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from streammesh import Agent, Mesh, Run, Work
from streammesh.inspection.runs.run_explain import RunExplainer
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


async def test_cancelled_error_during_lifespan_startup_raises_runtime_error(mesh: Mesh) -> None:
    with pytest.raises(RuntimeError, match="raised an unexpected CancelledError"):
        await leaking("opens").serve(mesh, burst=True)


async def test_cancelled_error_during_lifespan_shutdown_is_logged(mesh: Mesh, caplog: pytest.LogCaptureFixture) -> None:
    await leaking("closes").serve(mesh, burst=True)
    assert "raised an unexpected CancelledError while closing" in caplog.text


async def test_run_with_failing_middleware_backs_off_and_then_succeeds(mesh: Mesh) -> None:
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
