"""The work that the clients of the `values` group are given, and the loop in which they do it."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

#: Tasks finish out of order, so the very last one does not show that a backlog is done.
AWAITED = 10


class Work(NamedTuple):
    """A backlog of tasks that have this shape as their argument."""

    shape: str
    headers: bool = False


async def take_turns(batch: Callable[[Work], Awaitable[tuple[int, Any]]]) -> None:
    """For each line ``[work, seconds]``, repeat the batch for that long, and print the number of tasks."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        fields, seconds = json.loads(line)
        work, total, end = Work(*fields), 0, time.monotonic() + seconds
        while not total or time.monotonic() < end:
            count, result = await batch(work)
            if result != 1:
                raise RuntimeError(f"the handler of {work} received a value of another type")
            total += count
        print(total, flush=True)
