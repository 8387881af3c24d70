"""Identifies poison tasks and runs by executing suspects one at a time.

A suspect is work that was held by several agents when they crashed. The start of its turn is recorded in Redis, and
only a crash during its turn counts against it. Suspects with the fewest crashes go first, so that none is blamed when
agents crash for another reason, such as a bad release.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from heapq import heappop, heappush
from itertools import count

from streammesh.agent.claiming.claimed_entry import RunClaim, TaskClaim
from streammesh.runtime.protected_tasks import unlisted

#: The crashes without progress after which work is a suspect. Must match task_claim.lua.
SUSPECT_DEATHS = 2
#: How long a suspect runs before the next one may start. For a run, this starts after the replay.
SOLO_TURN_S = 1.0
#: Each further crash multiplies the turn, because the suspect may need longer to crash an agent. The cap keeps long
#: tasks from running strictly in sequence.
TURN_GROWTH, MAX_TURN_S = 8, 30.0
#: Lets suspects with fewer crashes from the same claim queue up first.
DELAY_PER_DEATH_S = 0.1

_Claim = RunClaim | TaskClaim


class Suspects:
    """Schedules the turns of an agent's suspect tasks or runs. Other work does not wait.

    ``note`` records that an attempt's turn has started, and ``outlived`` records that the agent survived it.
    """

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
        self._timer: asyncio.TimerHandle | None = None
        self._passing: asyncio.Task[None] | None = None

    async def begin(self, held: _Claim) -> None:
        """If ``held`` is a suspect, wait for its turn and record the start."""
        if held.deaths < SUSPECT_DEATHS:
            return
        await asyncio.sleep(DELAY_PER_DEATH_S * (held.deaths - SUSPECT_DEATHS))
        while self._turn is not None:
            free = asyncio.get_running_loop().create_future()
            heappush(self._waiting, (held.deaths, next(self._numbers), free))
            try:
                await free
            except asyncio.CancelledError:
                if not free.cancelled():
                    self._wake_next()
                raise
        self._turn = held
        await self._note(held.id.removeprefix("run "), held.attempt)

    def limit(self, held: _Claim) -> None:
        """Start the timer that ends the turn of ``held``."""
        if self._turn is held:
            turn = min(MAX_TURN_S, SOLO_TURN_S * TURN_GROWTH ** (held.deaths - SUSPECT_DEATHS))
            self._timer = asyncio.get_running_loop().call_later(turn, self._pass_on, held)

    def _pass_on(self, held: _Claim) -> None:
        self._passing = unlisted(self._outlive(held))

    async def _outlive(self, held: _Claim) -> None:
        # Record the survival first, because the next suspect may crash the process immediately.
        if self._outlived is not None:
            await self._outlived(held.id, held.attempt)
        self.end(held)

    def end(self, held: _Claim) -> None:
        """End the turn of ``held``, if it has one, because it finished or made new progress."""
        if self._turn is not held:
            return
        self._turn = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._wake_next()

    def _wake_next(self) -> None:
        while self._turn is None and self._waiting:
            _, _, free = heappop(self._waiting)
            if not free.done():
                free.set_result(None)
                return
