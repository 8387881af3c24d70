"""An app whose runs ask people, for the tests of `inbox`."""

from dataclasses import dataclass

from streammesh import Agent, Run

agent = Agent("till", grace=2.0)


@dataclass
class Refund:
    amount: int
    reason: str = ""


@agent.workflow("refund")
async def refund(run: Run, order: int) -> list[object]:
    answer = await run.ask(f"Refund order {order}?", options=["refund", "refuse"], to="finance", timeout=86_400)
    if answer == "refuse":
        return [answer]
    details = await run.ask("How much?", schema=Refund)
    return [answer, details.amount, details.reason, await run.ask("Anything else?", to="sales")]


@agent.workflow("choose")
async def choose(run: Run, options: list[str]) -> str:
    return await run.ask("Which one?", options=options)
