"""Concurrency slots, and the starting, stopping and abandoning of the attempts in them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine
from typing import Any

from streammesh.agent.claiming.claimed_entry import Claim, StopReason
from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S
from streammesh.runtime.protected_tasks import cancel_once_started, listed, unlisted

#: A stream is quick once this many attempts in a row have each held their slot for less than `QUICK_S`.
QUICK_S, QUICK_STREAK = 0.05, 32
#: How long stopped code may delay the work that follows it. A run's retry waits 30 seconds for cancelled tasks.
FOLLOWER_WAIT_S = 25.0
#: The shortest such wait after a deadline, which can pass just after an attempt has started.
DEADLINE_WAIT_S = 5.0


def seconds_to_stop(claim: Claim) -> float:
    """Return how long the code of a stopped attempt may continue before it is abandoned."""
    if not claim.is_awaited:
        return CANCEL_TIMEOUT_S
    if claim.stopping == StopReason.CANCEL:
        return FOLLOWER_WAIT_S
    # Code that hangs only doubles its time limit.
    least = DEADLINE_WAIT_S if claim.stopping == StopReason.DEADLINE else CANCEL_TIMEOUT_S
    return min(FOLLOWER_WAIT_S, max(least, time.monotonic() - claim.began))


class Slots:
    """A pool of ``count`` slots. A slot is occupied from the claim until the attempt's code exits.

    Create it in the task that serves the agent.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.free = count
        #: Slots set aside for claims in flight.
        self.reserved = 0
        #: The slots in use, by stream.
        self.held: dict[str, int] = {}
        #: The quick streams, and for the others the number of quick attempts in a row.
        self.quick: set[str] = set()
        self._streaks: dict[str, int] = {}
        #: Attempts that have ended but whose code still runs and occupies a slot.
        self.behind: set[Claim] = set()
        self._last_abandoned_at = 0.0
        #: Whether the agent has stopped starting new work.
        self.draining = False
        #: Set when a slot is freed, or when the waiting loops should check again.
        self.changed = asyncio.Event()
        #: Called with each claim whose code has ended.
        self.on_ended: Callable[[Claim], None] | None = None
        self._serving = asyncio.current_task()

    @property
    def open(self) -> int:
        """The number of idle slots, including reserved ones."""
        return self.free + self.reserved

    @property
    def running(self) -> int:
        """The number of slots in use."""
        return self.count - self.free

    @property
    def full(self) -> bool:
        """Whether every slot is in use, and none is merely reserved."""
        return self.free <= 0 and not self.reserved

    @property
    def lost_for(self) -> float | None:
        """The seconds for which abandoned code has occupied all slots, or None if it does not."""
        return time.monotonic() - self._last_abandoned_at if len(self.behind) >= self.count else None

    def resize(self, count: int) -> None:
        """Change the number of slots. `free` is negative while more than ``count`` are in use."""
        self.free += count - self.count
        if count > self.count:
            self.changed.set()
        self.count = count

    def reserve(self, count: int) -> None:
        self.free -= count
        self.reserved += count

    def fill(self, reserved: int, taken: int) -> None:
        """Free the part of a reservation that the claim did not use."""
        self.reserved -= reserved
        self.free += reserved - taken
        self.changed.set()

    async def take(self) -> bool:
        """Take a slot outside the claim loops, waiting briefly for reservations. Return False if none is free."""
        for _ in range(100):
            if self.free > 0:
                self.free -= 1
                return True
            if self.open <= 0:
                return False
            await asyncio.sleep(0.002)
        return False

    def release(self) -> None:
        self.free += 1
        self.changed.set()

    # -- attempts

    def begin(
        self,
        claim: Claim,
        work: Coroutine[Any, Any, None],
        on_give_up: Callable[[], None],
        on_stop: Callable[[], None] | None = None,
    ) -> None:
        """Start the work for a claim. See `Claim` for the callbacks."""
        claim.on_give_up = on_give_up
        claim.on_stop = on_stop or claim.on_stop
        claim.work, claim.began = unlisted(work), time.monotonic()
        self.held[claim.stream] = self.held.get(claim.stream, 0) + 1

    def stop(self, claim: Claim, reason: StopReason) -> None:
        """Cancel the code of ``claim``, with ``reason`` as the message. The attempt ends within `seconds_to_stop`."""
        if claim.is_awaited and reason in (StopReason.RELEASE, StopReason.LOST):
            self.give_up(claim)
        if claim.stopping or claim.work is None or claim.work.done():
            return
        claim.stopping = reason
        claim.on_stop()
        cancel_once_started(claim.work, str(reason))
        self.give_up_later(claim, claim.work)

    def give_up_later(self, claim: Claim, work: asyncio.Future[None]) -> None:
        """Call `give_up` unless ``work`` ends in time."""
        timer = work.get_loop().call_later(seconds_to_stop(claim), self.give_up, claim)
        work.add_done_callback(lambda _: timer.cancel())

    def give_up(self, claim: Claim) -> bool:
        """Settle a stopped attempt whose code is still running. Return False if that does not apply.

        Threads cannot be stopped, and coroutines may swallow a cancellation. The slot stays occupied until the code
        exits.
        """
        if not claim.stopping or claim.over or claim.work is None or claim.work.done():
            return False
        claim.on_give_up()
        claim.over = True
        self.behind.add(claim)
        self._last_abandoned_at = time.monotonic()
        listed(claim.work)
        return True

    def ended(self, claim: Claim) -> bool:
        """Free the slot of a claim whose code has exited. Return whether the attempt was already given up."""
        self.release()
        if count := self.held.pop(claim.stream) - 1:
            self.held[claim.stream] = count
        if time.monotonic() - claim.began > QUICK_S:
            self._streaks[claim.stream] = 0
            self.quick.discard(claim.stream)
        elif claim.stream not in self.quick:
            self._streaks[claim.stream] = streak = self._streaks.get(claim.stream, 0) + 1
            if streak >= QUICK_STREAK:
                self.quick.add(claim.stream)
        self.behind.discard(claim)
        claim.drop_callbacks()
        if self.on_ended is not None:
            self.on_ended(claim)
        return claim.over

    async def unwound(self, stopped: Collection[Claim]) -> None:
        """Wait until the code of these claims has exited or been abandoned."""
        while running := [claim.work for claim in stopped if claim.work and not claim.work.done() and not claim.over]:
            await asyncio.wait(running, timeout=0.05)

    def agent_cancelled(self) -> bool:
        """Return whether the whole agent is being cancelled, as happens when its event loop closes."""
        serving = self._serving
        return serving is None or serving.done() or serving.cancelling() > 0
