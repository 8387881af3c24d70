"""Pydantic AI's own conformance suite. test_pydantic_ai.py runs it, because importing it takes seconds."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pydantic_ai
import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from streammesh import Agent, Mesh, Run, RunHandle
from streammesh.integrations.pydantic_ai import MeshDurability
from tests.support.serving import serving

LAST_STEP = "end.0"


class Engine:
    """Runs each agent in a workflow, and recovers a run by forking it."""

    name = "streammesh"

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        self.agents: list[pydantic_ai.Agent[None, str]] = []
        self.outputs: dict[str, str | BaseException] = {}

    async def workflow(self, run: Run, agent: int, prompt: str) -> None:
        try:
            self.outputs[run.id] = (await self.agents[agent].run(prompt)).output
        except Exception as error:
            self.outputs[run.id] = error
        # A fork from this step replays the whole agent run.
        await run.library_step("end", lambda: asyncio.sleep(0))

    def durability(self) -> MeshDurability:
        return MeshDurability(retries=0)

    async def run(self, agent: pydantic_ai.Agent[None, str], prompt: str) -> EngineRun:
        self.agents.append(agent)
        return await self.outcome(await self.mesh.start("case", agent=len(self.agents) - 1, prompt=prompt))

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        handle = self.mesh.run(run.id)
        succeeded = [step["path"] for step in await self.steps(handle) if "error" not in step]
        return await self.outcome(await handle.fork(LAST_STEP if after is None else succeeded[after]))

    async def outcome(self, handle: RunHandle[Any]) -> EngineRun:
        await handle.result(30)
        steps = await self.steps(handle)
        units = [step["name"] for step in steps if "error" not in step]
        failed = [step["name"] for step in steps if "error" in step]
        return EngineRun(handle.id, self.outputs[handle.id], units=units, failed=failed)

    async def steps(self, handle: RunHandle[Any]) -> list[dict[str, Any]]:
        return [record for record in await handle.history() if record["what"] == "step" and record["path"] != LAST_STEP]


class TestConformance(DurableEngineSuite):
    @pytest.fixture
    async def engine(self, mesh: Mesh, replayed: bool, dropped_runs: None) -> AsyncIterator[Engine]:
        engine, agent = Engine(mesh), Agent("conformance")
        agent.workflow("case")(engine.workflow)
        async with serving(mesh, agent):
            yield engine
