"""The agent of the storage chaos test. Every value that it handles is large. Run it as `python -m … URL MESH`."""

from __future__ import annotations

import random
import sys
from hashlib import sha256
from unittest.mock import patch

from streammesh import Agent, Run

agent = Agent("press", lease=3.0, slots=4)


def text_for(seed: str) -> str:
    """A string of just over 1 MiB that depends on all of ``seed``."""
    return random.Random(sha256(seed.encode()).digest()).randbytes(550_000).hex()


@agent.capability("rewrite", retention=3600)
async def rewrite(text: str) -> str:
    return text_for(text)


@agent.capability("proofread", retention=1)
async def proofread(text: str) -> str:
    return text_for(text)


@agent.workflow("chapter", retention=0)
async def chapter(run: Run, text: str) -> str:
    return await run.step(text_for, text)


@agent.workflow("book", retention=1)
async def book(run: Run, text: str) -> str:
    text = await run.call("proofread", text=text)
    await run.sleep(0.2)
    text = await run.child("chapter", text=text)
    return text_for(text + await run.signal("preface"))


def expected_book(text: str, preface: str) -> str:
    return text_for(text_for(text_for(text)) + preface)


if __name__ == "__main__":
    # A task that waits for the storage can meet all six kills of the test, and must not count as their cause.
    with patch("streammesh.agent.claiming.claimer.POISON", 7):
        agent.run(sys.argv[1], namespace=sys.argv[2])
