"""Cases whose questions come from children and roles."""

import asyncio
from contextlib import suppress

from streammesh import Agent, Ballot, Run

agent = Agent("adjuster", gossip=False)
OPTIONS = ["pay", "deny"]


async def through(run: Run, links: list[str]) -> str:
    """Ask the question at the end of a chain of children and roles."""
    match links:
        case ["child", *rest]:
            return await run.child("case", links=rest)
        case ["role", *rest]:
            return (await run.vote("Pay?", OPTIONS, roles=["adjuster"], payload=rest)).require()
        case ["detached" | "abandoned" as link, *rest]:
            await run.child("case", links=rest, wait=False, close="cancel" if link == "detached" else "abandon")
            return await run.signal("never")
        case ["signal", *rest]:
            await run.signal("go")
            return await through(run, rest)
        case ["shield", *rest]:
            answer = asyncio.ensure_future(through(run, rest))
            with suppress(asyncio.CancelledError):
                return await asyncio.shield(answer)
            return await answer
        case ["cleanup", *rest]:
            with suppress(asyncio.CancelledError):
                return await through(run, rest)
            return await run.ask("Tell the customer?", options=OPTIONS)
    return await run.ask("Pay?", options=OPTIONS)


@agent.workflow("case")
async def case(run: Run, links: list[str]) -> str:
    return await through(run, links)


@agent.votes()
async def person(run: Run, ballot: Ballot[list[str]]) -> str:
    return await through(run, ballot.payload)
