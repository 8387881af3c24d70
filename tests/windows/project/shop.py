"""A task module with every kind of isolation."""

import asyncio
import os
from collections.abc import AsyncIterator

from streammesh import Agent, Run

agent, legacy = Agent("shop"), Agent("legacy")


class Model:
    pass


@agent.lifespan(isolation="process")
async def model() -> AsyncIterator[Model]:
    yield Model()


@agent.capability("echo")
def echo(text: str) -> str:
    return text


@agent.capability("render", isolation="process", memory=2**32)
def render() -> int:
    return os.getpid()


@legacy.capability("report", isolation="rq")
def report() -> None:
    pass


@agent.workflow("order")
async def order(run: Run, item: str) -> list[str]:
    echoed, number = await asyncio.gather(run.call("echo", {"text": item}), run.step(str, 7))
    await run.sleep(86_400)
    return [echoed, number]
