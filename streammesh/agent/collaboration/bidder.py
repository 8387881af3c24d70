"""How an agent takes part in auctions: it answers calls, reserves a slot for an award, and fires due auctions.

An agent that declares no function for a capability bids by load, that is by its free slots. A reserved slot is taken
from the claim loops before the award is confirmed, so that two confirmed awards never get the same slot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.maintenance_wakeup import MaintenanceWakeup
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.streams import TaskStreams
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.auctions.bid import Bid, CallForBids, Refusal
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.messaging.message import Message
from streammesh.runtime.guarded_call import Raised, in_own_task
from streammesh.wire.error_text import error_text, exc_info

BidFunction = Callable[[CallForBids], Bid | Refusal | Awaitable[Bid | Refusal]]

_log = logging.getLogger("streammesh.agent")


class Bidder:
    """The bidder of the agent ``me``; ``functions`` are its bidding functions, by capability. Tasks that it wins are
    held by ``tasks``, and begun by ``start``."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        functions: Mapping[str, BidFunction],
        lanes: TaskStreams,
        tasks: Settler,
        start: Callable[[TaskClaim], None],
        clock: ServerClock,
        wakeup: MaintenanceWakeup,
        threads: MessageThreads,
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._functions = functions
        self._lanes = lanes
        self._tasks = tasks
        self._slots = tasks.slots
        self._start = start
        self._clock = clock
        self._wakeup = wakeup
        self._threads = threads

    def listeners(self) -> dict[str, Callable[..., Any]]:
        """Message type -> its handler."""
        return {"auction.call": self.call, "auction.award": self.award, "auction.reject": self.reject}

    # -- messages

    async def call(self, message: Message) -> None:
        """A call for bids: answer it before it closes."""
        said = message.payload
        left = max(0.0, (said["closes"] - self._clock.now()) / 1000)
        # Each agent that was asked checks that the auction closes, in case its initiator dies.
        self._wakeup.within(left)
        id = said["auction"]
        try:
            async with asyncio.timeout(left + 1.0):
                answer = await self._answer(said)
        except TimeoutError:
            _log.warning("agent=%s auction=%s its bid was not ready in time", self._me, id)
            return
        word, wait = await self._mesh.auctions.bid(id, self._me, answer, self._free())
        if word == "invalid":
            _log.warning("agent=%s auction=%s its bid %s was refused as invalid", self._me, id, answer)
            word, wait = await self._mesh.auctions.bid(id, self._me, Refusal("invalid bid"), self._free())
        if wait is not None:
            self._wakeup.within(wait)

    async def _answer(self, said: Mapping[str, Any]) -> Bid | Refusal:
        capability = said["capability"]
        if self._slots.draining:
            return Refusal("draining")
        if capability in self._lanes.closed:
            return Refusal("withdrawn")
        if capability in self._lanes.paused:
            return Refusal("paused")
        free = self._free()
        if free <= 0:
            return Refusal("full")
        function = self._functions.get(capability)
        if function is None:
            return Bid()
        asked = CallForBids(
            said["auction"],
            capability,
            said["payload"],
            said["closes"],
            said["deadline"],
            free,
            self._slots.count,
            self._me,
        )
        try:
            answer = await in_own_task(self._threads.call(function, asked))
        except Raised as raised:
            text = error_text(raised.error)
            _log.error(
                "agent=%s the function that bids for %s failed: %s",
                self._me,
                capability,
                text,
                exc_info=exc_info(raised.error),
            )
            return Refusal(f"failed: {text}")
        if isinstance(answer, Bid):
            try:
                return Bid(
                    *(None if said is None else float(said) for said in (answer.eta, answer.cost, answer.quality))
                )
            except BaseException as error:
                return Refusal(f"failed: its bid has something that is no number: {error_text(error)}")
        if not isinstance(answer, Refusal):
            return Refusal(f"failed: expected a Bid or a Refusal, got {type(answer).__name__}")
        return answer

    async def award(self, message: Message) -> None:
        """An award: reserve a slot and confirm, or decline at once so that the next best bidder gets it."""
        id, award = message.payload["auction"], int(message.payload["award"])
        self._wakeup.within(message.payload["confirm"] / 1000)
        reserved = not self._slots.draining and await self._slots.take()
        begun = False
        try:
            word, *rest = await self._mesh.auctions.confirm(id, self._me, award, reserved=reserved)
            if word == "ok":
                begun = self._begin(id, *rest)
            elif reserved:
                _log.info("agent=%s auction=%s the award is no longer its own", self._me, id)
        finally:
            if reserved and not begun:
                self._slots.release()

    async def reject(self, message: Message) -> None:
        """Another bid won, or none did. No slot was reserved for it."""

    # -- slots

    def _free(self) -> int:
        return max(0, self._slots.open)

    def _begin(self, id: str, entry: str, task: str, attempt: int, failures: int, flat: list[str]) -> bool:
        """Run the task in the reserved slot; False when it runs already (the award came twice)."""
        keys = self._mesh.keys
        shard = keys.shard_of(id)
        stream = keys.inbox(self._me, shard)
        if (stream, entry) in self._tasks.held:
            return False
        fields = dict(zip(flat[::2], flat[1::2], strict=True))
        held = TaskClaim(shard, stream, entry, task, attempt, fields.get("capability", ""), fields, failures=failures)
        self._tasks.hold(held)
        self._start(held.decode(self._me))
        return True

    # -- for the mesh

    async def tend(self, id: str) -> None:
        """An auction is due: move it one step on, and wake up for its next step."""
        wait = await self._mesh.auctions.tend(id)
        if wait is not None:
            self._wakeup.within(wait)

    async def notify_deaths(self, dead: Iterable[str]) -> None:
        """Agents died: auctions stop waiting for them."""
        try:
            wait = await self._mesh.auctions.tend_all(dead)
        except MeshError as error:
            # The auctions' timers will do it, later.
            _log.warning("agent=%s could not tell the auctions of the dead: %s", self._me, error)
            return
        if wait is not None:
            self._wakeup.within(wait)
