"""The slots of one kind of work: how many attempts run at once, and how their code is started, stopped and given up."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine
from typing import Any

from streammesh.agent.claiming.claimed_entry import Claim, StopReason
from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S
from streammesh.runtime.protected_tasks import cancel_once_started, listed, unlisted

__all__ = ["Slots"]


class Slots:
    """``count`` slots, made in the task that serves the agent. A slot is taken from the claim until the attempt's code
    has ended.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.free = count
        #: Slots that claims under way may fill.
        self.reserved = 0
        #: Attempts that are over, and whose code still runs: each takes its slot until it ends.
        self.behind: set[Claim] = set()
        self._last_left = 0.0
        #: Whether no new work is begun any more.
        self.draining = False
        #: Set when a slot has become free, or the loops that wait for one should check again.
        self.changed = asyncio.Event()
        #: Called with each claim whose code has ended.
        self.on_ended: Callable[[Claim], None] | None = None
        self._serving = asyncio.current_task()

    @property
    def open(self) -> int:
        """Slots in which nothing runs, including those that a claim under way may fill."""
        return self.free + self.reserved

    @property
    def running(self) -> int:
        """Slots in use."""
        return self.count - self.free

    @property
    def full(self) -> bool:
        """Whether every slot is in use, rather than reserved by a claim under way."""
        return self.free <= 0 and not self.reserved

    @property
    def lost_for(self) -> float | None:
        """For how many seconds code that was left behind has taken all slots; None where it has not."""
        return time.monotonic() - self._last_left if len(self.behind) >= self.count else None

    def resize(self, count: int) -> None:
        """Change the number of slots. `free` is negative while more than ``count`` are in use."""
        self.free += count - self.count
        if count > self.count:
            self.changed.set()
        self.count = count

    def reserve(self, count: int) -> None:
        """Reserve so many for a claim."""
        self.free -= count
        self.reserved += count

    def fill(self, reserved: int, taken: int) -> None:
        """A claim for which ``reserved`` were reserved has brought ``taken``: the rest is free again, for every loop
        that waits."""
        self.reserved -= reserved
        self.free += reserved - taken
        self.changed.set()

    async def take(self) -> bool:
        """Take one away from the claim loops; False when none is free. A claim under way reserves some for a moment."""
        for _ in range(100):
            if self.free > 0:
                self.free -= 1
                return True
            if self.open <= 0:
                return False
            await asyncio.sleep(0.002)
        return False

    def release(self) -> None:
        """A slot is free again."""
        self.free += 1
        self.changed.set()

    # -- the work in them

    def begin(
        self,
        claim: Claim,
        work: Coroutine[Any, Any, None],
        on_give_up: Callable[[], None],
        on_stop: Callable[[], None] | None = None,
    ) -> None:
        """Begin the work on a claim. ``on_stop`` is called when its code is asked to stop, ``on_give_up`` settles the
        attempt where that goes on all the same."""
        claim.on_give_up = on_give_up
        claim.on_stop = on_stop or claim.on_stop
        claim.work = unlisted(work)

    def stop(self, claim: Claim, reason: StopReason) -> None:
        """Cancel the code of ``claim``, with ``reason`` as the message. The attempt ends soon, even if it continues."""
        if claim.stopping or claim.work is None or claim.work.done():
            return
        claim.stopping = reason
        claim.on_stop()
        cancel_once_started(claim.work, str(reason))
        asyncio.get_running_loop().call_later(CANCEL_TIMEOUT_S, self.give_up, claim)

    def give_up(self, claim: Claim) -> bool:
        """Settle an attempt that was stopped and whose code goes on: a thread cannot be stopped, an ``async def`` may
        swallow its cancellation. Its slot stays taken until it ends. False when there is nothing to give up.
        """
        if not claim.stopping or claim.over or claim.work is None or claim.work.done():
            return False
        claim.on_give_up()
        claim.over = True
        self.behind.add(claim)
        self._last_left = time.monotonic()
        listed(claim.work)
        return True

    def ended(self, claim: Claim) -> bool:
        """The code that worked on ``claim`` has ended: its slot is free. True when its attempt was over before."""
        self.release()
        self.behind.discard(claim)
        claim.drop_callbacks()
        if self.on_ended is not None:
            self.on_ended(claim)
        return claim.over

    async def unwound(self, stopped: Collection[Claim]) -> None:
        """Wait until the code of these has ended, or was given up."""
        while going := [claim.work for claim in stopped if claim.work and not claim.work.done() and not claim.over]:
            await asyncio.wait(going, timeout=0.05)

    def torn(self) -> bool:
        """Whether a cancellation from outside is that of the whole agent, whose loop is being closed."""
        serving = self._serving
        return serving is None or serving.done() or serving.cancelling() > 0
