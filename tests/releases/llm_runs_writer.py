"""Leaves a Pydantic AI run and an OpenAI Agents run waiting for approvals: `python llm_runs_writer.py URL`."""

from __future__ import annotations

import asyncio
import logging
import sys

from streammesh import Agent, Mesh
from tests.integrations import openai_support, pydantic_ai_apps
from tests.support.eventually import eventually
from tests.support.serving import serving


async def park(url: str, namespace: str, agent: Agent, approvals: int) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, serving(mesh, agent):
        run = await mesh.start("ticket", id="ticket")

        async def waits_for_approvals() -> bool:
            return len(await mesh.inbox.questions()) == approvals and (await run.head()).state == "parked"

        await eventually(waits_for_approvals, timeout=60)


async def main(url: str) -> None:
    await park(url, "pydantic-ai", pydantic_ai_apps.refunds(), approvals=1)
    provider = openai_support.Provider(openai_support.TICKET)
    agent = openai_support.worker(openai_support.support_agents(), provider, approvals_to="finance")
    await park(url, "openai-agents", agent, approvals=2)


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(sys.argv[1]))
