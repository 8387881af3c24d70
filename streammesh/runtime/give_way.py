"""Lets other work on the loop go on beside one that has everything at hand, such as the replay of a long journal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

#: Seconds after which such work pauses.
SLICE = 0.01
#: Seconds that all such works together may have in one turn of the loop.
TURN = 0.1


async def give_way(since: float) -> float:
    """Pause for other work where the last pause is long ago (``since``); returns the time of the last pause."""
    if time.monotonic() - since <= SLICE:
        return since
    # Long enough for an answer to arrive: other activations wait for several in a row.
    await asyncio.sleep(0.001)
    return time.monotonic()


class Pieces:
    """The same for many such works, which may all be ready in the same turn of the loop: their time counts together.
    Else the loop would stand still until the last of them had its first piece."""

    def __init__(self) -> None:
        self._spent = 0.0

    async def work(self, pieces: Iterator[None]) -> None:
        """Do the pieces one after the other."""
        since = time.monotonic()
        while True:
            while self._spent > TURN:
                await asyncio.sleep(0.001)
                since = time.monotonic()
            if not self._spent:
                asyncio.get_running_loop().call_soon(self._turned)
            began = time.monotonic()
            try:
                next(pieces)
            except StopIteration:
                return
            finally:
                self._spent += time.monotonic() - began
            since = await give_way(since)

    def _turned(self) -> None:
        self._spent = 0.0
