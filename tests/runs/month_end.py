"""A workflow that uses a root cause, a policy per call, children with deadlines, the client and a schedule.

Its handlers report to a folder and obey its files, because tests kill their process.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from streammesh import Agent, Mesh, Reject, Run, idempotency_key, injected
from streammesh.errors import StepFailed, TaskCancelled

HOUR = 3600


class NoFunds(Reject): ...


def build(folder: Path, retry_limit: int) -> Agent:
    agent = Agent("books")
    agent.limit("bank", concurrency=2)

    @agent.capability("debit", limits=["bank"])
    def debit() -> None:
        raise NoFunds("cents are missing", data={"cents": 7})

    @agent.capability("export", limits=["bank"], retries=9, timeout=0.01)
    async def export() -> str:
        with (folder / "exports").open("a") as exports:
            exports.write("x")
        while (folder / "held").exists():  # noqa: ASYNC110 (another process ends the wait)
            await asyncio.sleep(0.02)
        if (folder / "outage").exists():
            raise OSError("down")
        return "exported"

    @agent.workflow("pay")
    async def pay(run: Run) -> None:
        await run.call(debit)

    @agent.workflow("tally")
    async def tally(run: Run) -> list[int]:
        numbers = []
        try:
            while True:
                numbers.append(await run.signal("number"))
        finally:
            run.set_status(numbers=numbers)

    async def send(to: str, number: int, mesh: Mesh = injected) -> None:
        await mesh.run(to).signal("number", number, id=idempotency_key())

    async def pause_reminders(mesh: Mesh = injected) -> list[str]:
        await (await mesh.schedule("reminders")).pause()
        return [f"{record.name} {record.state}" for record in await mesh.list_schedules()]

    @agent.workflow("close")
    async def close(run: Run) -> dict:
        seen = {"detached": await run.start_child(tally.with_options(id="detached", deadline=3 * HOUR))}
        await run.step(send, seen["detached"], 1)
        awaited = asyncio.create_task(run.child(tally.with_options(id="awaited", deadline=HOUR)))
        await run.step(send, f"{run.id}:awaited", 2)
        try:
            await awaited
        except TaskCancelled as error:
            seen["awaited"] = str(error)
        try:
            await run.child(pay)
        except StepFailed as error:
            seen["cause"] = [error.cause_type, error.cause_data]
        seen["schedules"] = await run.step(pause_reminders)
        seen["export"] = await run.call(export.with_options(attempt_timeout=HOUR * 24, retry_limit=retry_limit))
        return seen

    return agent
