"""An agent that passes a large string through every kind of call. Run it as `python -m … URL MESH`."""

from __future__ import annotations

import os
import random
import signal
import sys
from pathlib import Path
from typing import Any

from streammesh import Agent, Run

agent = Agent("press")


def text_of(mib: float) -> str:
    """A string that compresses only to about half, and has characters that JSON escapes."""
    return '["\\' * 100 + random.Random(1).randbytes(int(mib * 2**19)).hex()


@agent.capability("on-loop")
async def on_loop(text: str) -> str:
    return text + "l"


@agent.capability("in-thread")
def in_thread(text: str) -> str:
    return text + "t"


@agent.capability("in-process", isolation="process")
def in_process(text: str) -> str:
    return text + "p"


def crash_once(text: str, marker: str) -> str:
    if marker and not Path(marker).exists():
        Path(marker).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return text + "s"


@agent.workflow("chapter")
async def chapter(run: Run, text: str) -> str:
    return text + "c"


@agent.workflow("book")
async def book(run: Run, text: str, marker: str = "", second: bool = False) -> Any:
    if not second:
        await run.signal("go")
        run.continue_as_new(text=text + "n", marker=marker, second=True)
    text = await run.call("in-thread", text=text)
    text = await run.child("chapter", text=text)
    text = await run.step(crash_once, text, marker)
    note = await run.signal("note")
    await run.step(len, "last")
    return text + note[-1] if note[:-1] == text[: len(note) - 1] else "the signal differs"


if __name__ == "__main__":
    agent.run(sys.argv[1], namespace=sys.argv[2])
