"""``agent`` declares a schedule and a limit, and first starts when the server is full. ``voter`` keeps votes open."""

import asyncio

from streammesh import Agent, Ballot

agent = Agent("latecomer", gossip=True)
voter = Agent("voter", grace=0.0)
agent.limit("api", concurrency=1, each="key", strict=True, on_dead="stop")


@agent.cron("0 3 * * *")
@agent.capability("nightly")
async def nightly() -> None:
    """Runs at night."""


@agent.capability("limited", limits=["api"], fair=True)
async def limited() -> None:
    """Runs within a limit."""


@voter.votes("slow")
async def undecided(ballot: Ballot) -> None:
    await asyncio.Event().wait()
