"""A sample agent for the workflow tests, and functions that inspect a run."""

from __future__ import annotations

import json

from streammesh import Agent, Mesh, RunHandle
from tests.support.eventually import eventually

__all__ = ["library", "reaches", "waits_for", "whats"]


def library() -> Agent:
    """An agent with the capabilities `double` and `refuse`. Tests add their own workflows."""
    agent = Agent("librarian", grace=2.0)

    @agent.capability("double")
    async def double(n: int) -> int:
        return 2 * n

    @agent.capability("refuse")
    async def refuse() -> None:
        raise ValueError("not today")

    return agent


async def whats(run: RunHandle) -> list[str]:
    """Return the type of each record in the run's journal."""
    return [record["what"] for record in await run.history()]


async def reaches(run: RunHandle, state: str) -> None:
    """Wait until the run is in ``state``."""

    async def in_state() -> bool:
        return (await run.head()).state == state

    await eventually(in_state, what=f"{run.id} is {state}")


async def cancel_after_a_lost_claim(mesh: Mesh, run: RunHandle, by: str = "client") -> None:
    """Cancel a queued run as if an agent had claimed and released it, so that its code gets the cancellation."""
    await mesh.store.command("HSET", mesh.keys.run(run.id), "client", "gone")
    await run.cancel(by=by)


async def waits_for(run: RunHandle, *signals: str) -> None:
    """Wait until the run is parked at exactly these ``signals``. A run also parks during a slow call."""

    async def parked_there() -> bool:
        head = await run.head()
        return head.state == "parked" and sorted(json.loads(head.fields.get("waits") or "[]")) == sorted(signals)

    await eventually(parked_there, what=f"{run.id} waits for {signals}")
