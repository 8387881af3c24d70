"""An agent with generator handlers that run on the event loop, in threads and in worker processes.

`test_generators` serves it in the test process, or starts and kills ``python -m tests.handlers.streaming_agent``.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Iterator
from typing import Any

from streammesh import Agent, TaskContext

agent = Agent("storyteller", slots=4)

WORDS = ["Once ", "upon ", "a ", "time."]


@agent.capability("tell", result="".join)
async def tell(words: list[str]) -> AsyncIterator[str]:
    for word in words:
        yield word


@agent.capability("tell-in-a-thread")
def tell_in_a_thread(words: list[str]) -> Iterator[str]:
    yield from words


@agent.capability("tell-in-a-process", isolation="process", result="".join)
def tell_in_a_process(words: list[str]) -> Iterator[str]:
    yield from words


@agent.capability("tell-in-a-loop-of-its-own", isolation="process")
async def tell_in_a_loop_of_its_own(ctx: TaskContext, words: list[str]) -> AsyncIterator[str]:
    for word in words:
        await asyncio.sleep(0)
        yield word
    ctx.emit(f"{ctx.capability}, attempt {ctx.attempt}")


@agent.capability("count", isolation="process")
def count(ctx: TaskContext, number: int) -> dict[str, Any]:
    for one in range(number):
        ctx.emit(one)
    ctx.progress(number, number)
    try:
        _ = ctx.mesh.agents()
    except Exception as error:
        return {"mesh": str(error), "own": ctx.agent.startswith("storyteller."), "pid": os.getpid()}
    raise AssertionError


@agent.capability("both")
def both(words: list[str]) -> Iterator[str]:
    yield from words
    return "and the end"  # type: ignore[return-value]


@agent.capability("dictate", result="".join)
async def dictate(ctx: TaskContext) -> AsyncIterator[str]:
    """The first attempt stops in the middle, for ever."""
    for number in range(10):
        if ctx.attempt == 1 and number == 5:
            try:
                await asyncio.Event().wait()
            finally:
                # Here comes only an agent that was frozen meanwhile: it hears that its task is another's.
                ctx.emit("too late")
                logging.getLogger("storyteller").warning("gave out too late")
        yield f"{ctx.attempt}.{number} "


if __name__ == "__main__":
    agent.run()
