"""The work that the clients of the `values` groups are given, and the loop in which they do it."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from ops.bench.value_shapes import SHAPES


class Work(NamedTuple):
    """A shape that travels as "argument", "result" or "both". Unless it is ``typed``, it is converted by hand.

    The interfaces "bulk" and "backlog" both enqueue a batch. Only "bulk" reads every result.
    """

    shape: str
    interface: str = "bulk"
    direction: str = "argument"
    typed: bool = True
    headers: bool = False

    def awaited(self, tasks: list[Any]) -> list[Any]:
        # Tasks finish out of order, so the very last one does not show that a backlog is done.
        return tasks if self.interface == "bulk" else tasks[-10:]


def expect(work: Work, result: Any) -> None:
    if result != (1 if work.direction == "argument" else SHAPES[work.shape].value):
        raise RuntimeError(f"{work} returned {result!r:.200}")


async def take_turns(
    batch: Callable[[Work], Awaitable[tuple[int, Any]]], check: Callable[[Work, Any], None] = expect
) -> None:
    """For each line ``[work, seconds]``, repeat the batch for that long, and print the number of tasks or steps."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        fields, seconds = json.loads(line)
        work, total, end = Work(*fields), 0, time.monotonic() + seconds
        result: Any = None
        while not total or time.monotonic() < end:
            count, result = await batch(work)
            total += count
        # Only the warm-up checks, because a comparison can cost as much as a conversion.
        if not seconds:
            check(work, result)
        print(total, flush=True)
