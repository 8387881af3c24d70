"""Workflows that return every key and random value that they see. Every release since 0.4 can run them.

`python causes_app.py URL NAMESPACE` finishes the work in a mesh.
"""

import asyncio
import sys

from streammesh import Agent, Mesh, Run, idempotency_key
from streammesh.testing import run_until_idle


def key_of() -> str:
    return idempotency_key()


def make_agent(failing: bool = False) -> Agent:
    agent = Agent("billing", gossip=False)
    agent.capability("key", retention=3600)(lambda: 1 / 0 if failing else idempotency_key())
    agent.capability("on_task")(lambda event: [idempotency_key()])

    @agent.workflow("invoice")
    async def invoice(run: Run, cents: int = 0, event: dict | None = None) -> list[str]:
        keys = [await run.step(key_of), await run.call("key"), *await run.map("key", [{}, {}])]
        return [*keys, str(run.uuid()), str(run.random().random())]

    @agent.workflow("refund")
    async def refund(run: Run, cents: int = 0) -> list[str]:
        return await invoice(run)

    @agent.workflow("subscription")
    async def subscription(run: Run, seen: list[str] | None = None) -> list[str]:
        keys = await invoice(run) + await run.child("invoice") + await run.child("invoice", id=f"is-{bool(seen)}")
        if not seen:
            run.continue_as_new(seen=keys)
        return seen + keys

    @agent.workflow("together")
    async def together(run: Run, depth: int = 1) -> list[str]:
        if not depth:
            return [*await asyncio.gather(run.call("key"), run.call("key")), await run.step(key_of)]
        return await run.child("together", depth=depth - 1)

    @agent.workflow("account")
    async def account(run: Run) -> list[str]:
        """Starts the child that a signal describes."""
        workflow, input = await run.signal("start")
        return await run.child(workflow, input, id="child")

    return agent


async def main(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await run_until_idle(mesh, make_agent(), timeout=60)


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import causes_app

    asyncio.run(causes_app.main(*sys.argv[1:]))
