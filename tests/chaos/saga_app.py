"""Sagas whose charges are slow to stop: `python -m tests.chaos.saga_app URL NAMESPACE FOLDER`."""

import asyncio
import sys
import time
from pathlib import Path

from streammesh import Agent, Run

agent = Agent("shop", slots=12)
agent.limit("provider", concurrency=8)


def note(order: str, effect: str) -> None:
    with Path(sys.argv[3], order).open("a") as ledger:
        ledger.write(f"{effect}\n")


def charge_def(order: str, seconds: float) -> None:
    note(order, "began")
    time.sleep(seconds)
    note(order, "charged")


async def charge_async(order: str, seconds: float) -> None:
    note(order, "began")
    try:
        await asyncio.sleep(seconds / 3)
    finally:
        await asyncio.sleep(seconds * 2 / 3)
        note(order, "charged")


async def charge_in_thread(order: str, seconds: float) -> None:
    await asyncio.to_thread(charge_def, order, seconds)


CHARGES = {charge.__name__: charge for charge in (charge_def, charge_async, charge_in_thread)}
for name, charge in CHARGES.items():
    agent.capability(f"plain-{name}")(charge)
    agent.capability(f"limited-{name}", limits=["provider"])(charge)


async def buy(run: Run, item: str, charge: str, how: str, seconds: float) -> None:
    async with run.saga() as saga:
        saga.undo(run.step, note, item, "refunded")
        if how == "step":
            await run.step(CHARGES[charge], item, seconds)
        else:
            await run.call(f"{how}-{charge}", order=item, seconds=seconds)
        await run.signal("never")


@agent.workflow("order")
async def order(run: Run, charge: str, how: str, seconds: float, gift: bool) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(buy(run, run.id, charge, how, seconds))
        if gift:
            group.create_task(buy(run, f"{run.id}-gift", "charge_def", "step", seconds / 2))


if __name__ == "__main__":
    agent.run(sys.argv[1], namespace=sys.argv[2])
