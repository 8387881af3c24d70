"""Runs and tasks with which several agents were lost are tried alone, one by one: the next loss shows the cause.

One that those agents merely held makes progress in its turn. When its turn comes, that is noted in its head; the deaths
of agents before its turn do not count for it. Those with the fewest deaths come first: where agents die for another
reason, as in a bad release, none of them is found guilty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from heapq import heappop, heappush
from itertools import count

from streammesh.agent.claiming.claimed_entry import RunClaim, TaskClaim
from streammesh.runtime.protected_tasks import unlisted

#: Deaths of agents, of a run in a row and without progress in between, after which it is tried alone; as in task_claim.
SUSPECT = 2
#: Seconds that one has for itself, a run once its journal is replayed. Then others may have their turn beside it.
ALONE = 1.0
#: How many times longer its turn is after each further death: it may need that long to end an agent. The longest turn,
#: in seconds: long tasks begin one after the other.
LONGER, LONGEST = 8, 30.0
#: Seconds for each further death, in which all that an agent has claimed ask for their turns.
GATHERED = 0.1

_Claim = RunClaim | TaskClaim


class Suspects:
    """The turns of the runs, or of the tasks, of one agent. One that is no suspect has none, and does not wait.
    ``note`` records in the server that the turn of an id has come in an attempt, ``outlived`` that it is over and the
    agent lives."""

    def __init__(
        self,
        note: Callable[[str, int], Awaitable[object]],
        outlived: Callable[[str, int], Awaitable[object]] | None = None,
    ) -> None:
        self._note = note
        self._outlived = outlived
        self._turn: _Claim | None = None
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = count()
        self._over: asyncio.TimerHandle | None = None
        self._passing: asyncio.Task[None] | None = None

    async def begin(self, held: _Claim) -> None:
        """Wait for the turn of ``held``, if it is a suspect, and record that its turn has come."""
        if held.deaths < SUSPECT:
            return
        # Others that were claimed with it may have fewer.
        await asyncio.sleep(GATHERED * (held.deaths - SUSPECT))
        while self._turn is not None:
            free = asyncio.get_running_loop().create_future()
            heappush(self._waiting, (held.deaths, next(self._numbers), free))
            try:
                await free
            except asyncio.CancelledError:
                if not free.cancelled():
                    self._next()
                raise
        self._turn = held
        await self._note(held.id.removeprefix("run "), held.attempt)

    def limit(self, held: _Claim) -> None:
        """It begins now: its turn ends after a while, whatever it does."""
        if self._turn is held:
            turn = min(LONGEST, ALONE * LONGER ** (held.deaths - SUSPECT))
            self._over = asyncio.get_running_loop().call_later(turn, self._pass_on, held)

    def _pass_on(self, held: _Claim) -> None:
        self._passing = unlisted(self._outlive(held))

    async def _outlive(self, held: _Claim) -> None:
        # The next one may end this process at once.
        if self._outlived is not None:
            await self._outlived(held.id, held.attempt)
        self.end(held)

    def end(self, held: _Claim) -> None:
        """It made more progress than with any agent before, or it is over; does nothing where it is not its turn."""
        if self._turn is not held:
            return
        self._turn = None
        if self._over is not None:
            self._over.cancel()
            self._over = None
        self._next()

    def _next(self) -> None:
        while self._turn is None and self._waiting:
            _, _, free = heappop(self._waiting)
            if not free.done():
                free.set_result(None)
                return
