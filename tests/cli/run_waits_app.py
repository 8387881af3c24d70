"""An app whose runs wait for several things concurrently, for the tests of `run`."""

import asyncio

from streammesh import Agent, Run

agent = Agent("desk", slots=8, grace=2.0)


@agent.workflow("order")
async def order(run: Run, question: bool = True) -> list[str]:
    """Completes after two signatures and the answer to a question."""

    @run.update("amend")
    def amend(text: str) -> str:
        return text

    await run.child("note", wait=False)
    asked = [run.ask("Send it\nby air?", to="sales")] if question else []
    async with asyncio.timeout(3600):
        return [str(item) for item in await asyncio.gather(run.signal("signed"), run.signal("paid"), *asked)]


@agent.workflow("note")
async def note(run: Run) -> None:
    """Waits for a task that no agent offers."""
    await run.call("file-it")


@agent.workflow("steps")
async def steps(run: Run) -> None:
    """Waits for signals in sequence."""
    for name in ("first", "second", "third"):
        await run.signal(name)
