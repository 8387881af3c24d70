"""Job functions that the RQ workers of these tests import."""

from __future__ import annotations

import os
import signal
import sys
import time
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

from streammesh import Agent, Reject, Retry, TaskContext


def build(title: str, pages: int = 1) -> dict[str, Any]:
    return {"title": title, "pages": pages, "pid": os.getpid()}


def untyped(value, **more):
    return value


def typed(ctx: TaskContext, price: Decimal, sizes: dict[int, tuple[int, int]]) -> None:
    pass


def note(path: str, word: str) -> str:
    """Append a line to a file on each run."""
    with Path(path).open("a") as file:
        file.write(word + "\n")
    return word


def slow_note(path: str, word: str, until: str) -> str:
    note(path, word)
    while not Path(until).exists():
        time.sleep(0.01)
    return word


def broken(reason: str) -> None:
    raise ValueError(reason)


def murdered(path: str) -> None:
    """Die as if killed by the OOM killer, without a callback or an exception."""
    note(path, "began")
    os.kill(os.getpid(), signal.SIGKILL)


def endless(path: str) -> None:
    note(path, "began")
    while True:
        time.sleep(0.01)


def unsendable(plain: bool = True) -> Any:
    return float("nan") if plain else date(2030, 1, 1)


def ended() -> None:
    sys.exit(3)


def refused() -> None:
    raise Reject("no paper of that size")


def away(path: str) -> str:
    """Request one retry."""
    if not Path(path).exists():
        note(path, "away")
        raise Retry(after=0.01, reason="the printer is away")
    return note(path, "printed")


heavy = Agent("heavy", slots=2)


@heavy.capability("square", isolation="rq")
def square(n: int) -> dict[str, int]:
    return {"squared": n * n, "pid": os.getpid()}


@heavy.capability("crash", isolation="rq")
def crash() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@heavy.capability("spin", isolation="rq", timeout=1.0)
async def spin(path: str) -> None:
    endless(path)
