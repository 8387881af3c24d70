"""The agent of `tests.chaos.full`. All work grows before it ends, and is kept only briefly."""

import asyncio
import os
import random

from streammesh import Agent, Run, TaskContext

RETENTION_S = 0.5
#: The bytes that each stage of a run adds. The input of a run is a quarter of that.
SIZE = int(os.environ.get("CHAOS_SIZE", "8000"))

agent = Agent("full", slots=8, lease=4.0)


def record(name: str) -> None:
    """Append to the ledger, because Redis soon forgets finished work."""
    with open(os.environ["CHAOS_LEDGER"], "a") as ledger:
        ledger.write(f"{name}\n")


@agent.capability("leaf", retention=RETENTION_S)
async def leaf(name: str, text: str = "") -> str:
    record(name)
    return "l" * SIZE


@agent.capability("forward", retention=RETENTION_S)
async def forward(name: str, text: str, ctx: TaskContext) -> None:
    await ctx.mesh.enqueue("leaf", name=name, text=text)


@agent.capability("stage", retention=RETENTION_S)
async def stage() -> str:
    await asyncio.sleep(0.002)
    return "s" * SIZE


async def local_stage() -> str:
    return "x" * SIZE


async def large_value() -> str:
    return random.randbytes(550_000).hex()


async def finish(name: str) -> None:
    record(name)


@agent.workflow("part", retention=RETENTION_S)
async def part(run: Run) -> int:
    return len(await run.call("stage"))


@agent.workflow("pipeline", retention=RETENTION_S)
async def pipeline(run: Run, name: str, text: str, signalled: bool = False, large: bool = False) -> None:
    await run.call("stage")
    await run.step(local_stage)
    await run.child("part")
    if signalled:
        await run.signal("go")
    if large:
        await run.step(large_value)
    await run.call("stage")
    await run.step(finish, name)
