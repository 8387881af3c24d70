"""The agent behind the test gateways. Blocking handlers wait for the file that `Gateways.release` creates."""

import asyncio
import os
from pathlib import Path

from streammesh import Agent, Reject, Run, TaskContext

SECRET = "password in /srv/app/settings.py"


async def released() -> None:
    while not Path(os.environ["GATEWAY_TEST_RELEASE"]).exists():  # noqa: ASYNC110 (set by another process)
        await asyncio.sleep(0.02)


def example_agent() -> Agent:
    agent = Agent("example")

    @agent.capability("add")
    async def add(a: int, b: int) -> int:
        """Add two numbers."""
        return a + b

    @agent.capability("echo")
    async def echo(text: str) -> str:
        return text

    @agent.capability("count")
    async def count(ctx: TaskContext, n: int, hold_at: int = -1) -> int:
        for number in range(n):
            if number == hold_at:
                await released()
            ctx.emit(f"{number} ")
        return n

    @agent.capability("slow")
    async def slow(ctx: TaskContext) -> str:
        ctx.progress(1, 2, "halfway")
        await released()
        return "done"

    @agent.capability("crash", retries=0)
    async def crash() -> None:
        raise RuntimeError(SECRET)

    @agent.capability("reject")
    async def reject() -> None:
        raise Reject("out of stock")

    @agent.capability("on_event")
    async def on_event(event: dict) -> dict:
        return event

    @agent.capability("hidden")
    async def hidden() -> None:
        return None

    @agent.workflow("approve")
    async def approve(run: Run, amount: int) -> dict:
        return {"amount": amount, "answer": await run.ask(f"Pay {amount}?", options=["yes", "no"], to="caller")}

    @agent.workflow("escalate")
    async def escalate(run: Run) -> str:
        return await run.ask("Does finance agree?", options=["yes", "no"], to="finance")

    @agent.workflow("gated")
    async def gated(run: Run):
        return await run.signal("go")

    return agent


agent = example_agent()
