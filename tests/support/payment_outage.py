"""Workflows that fail in different ways while a payment provider is down."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import StepFailed
from tests.support.library import reaches
from tests.support.serving import Serve


class Outage:
    """The provider `primary` is down until `down` is False. `charges` lists the successful charges."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh
        self.down = True
        self.charges: list[str] = []
        self.agent = agent = Agent("shop")

        @agent.capability("charge", retries=0)
        async def charge(provider: str, number: int = 0) -> None:
            if provider == "primary" and self.down:
                raise ConnectionError(f"the provider is down (request {number})")
            self.charges.append(provider)

        @agent.workflow("payment")
        async def payment(run: Run, provider: str = "primary", number: int = 0) -> None:
            await run.call("charge", provider=provider, number=number)

        @agent.workflow("order")
        async def order(run: Run) -> None:
            await run.child("payment", id="pay")

        @agent.workflow("with-fallback")
        async def with_fallback(run: Run) -> None:
            try:
                await run.child("payment", id="pay")
            except StepFailed:
                await run.child("payment", provider="backup")

        @agent.workflow("detaching")
        async def detaching(run: Run, then: str = "") -> None:
            await run.child("payment", id="pay", wait=False)
            if then == "await":
                with suppress(StepFailed):
                    await run.child("payment", id="pay")
            elif then == "charge":
                await run.signal("go")
                await run.call("charge", provider="primary")

        @agent.workflow("compensating")
        async def compensating(run: Run) -> None:
            async with run.saga() as saga:
                saga.undo("charge", provider="refund")
                await run.call("charge", provider="primary")

        @agent.workflow("grouped")
        async def grouped(run: Run) -> None:
            async with asyncio.TaskGroup() as group:
                for number in range(2):
                    group.create_task(run.call("charge", provider="primary", number=number))

        @agent.workflow("buggy")
        async def buggy(run: Run, text: str = "no such field") -> None:
            raise LookupError(text)

    async def start(self, workflow: str, id: str, ends: str = "failed", **input: Any) -> None:
        """Start a run and wait until it is in the state `ends`."""
        await reaches(await self.mesh.start(workflow, input, id=id), ends)

    async def reaches(self, id: str, state: str) -> None:
        await reaches(self.mesh.run(id), state)

    async def retries(self, *ids: str) -> list[int]:
        """Return how often each run has been reopened."""
        return [int((await self.mesh.run(id).head()).fields.get("retries", 0)) for id in ids]


@pytest.fixture
async def outage(mesh: Mesh, serve: Serve) -> Outage:
    started = Outage(mesh)
    await serve(started.agent)
    return started
