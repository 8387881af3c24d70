"""A workflow that an earlier release retries, and that this release finishes."""

from __future__ import annotations

from streammesh import Run
from tests.runs.retry_bank import Bank, each


def reminders(*broken: str) -> Bank:
    """Return a bank whose workflow charges two customers, and the second one again after a signal."""
    bank = Bank(*broken)

    @bank.agent.workflow("reminders")
    async def workflow(run: Run) -> list[str]:
        receipts = await each("ab", lambda name: run.call("charge", name=name))
        await run.signal("again")
        return [*receipts, await run.call("charge", name="b")]

    return bank
