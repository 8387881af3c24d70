"""An agent's side of auctions: bidding, confirming awards and advancing auctions that are due.

Without a bid function for a capability, the agent bids on its free slots alone. It reserves a slot before it confirms
an award, so two awards never get the same slot.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.streams import TaskStreams
from streammesh.agent.claiming.timing import MaintenanceWakeup, ServerClock
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.agent.tasks.refused_tasks import CAN_HANDLE_TIMEOUT_S
from streammesh.auctions.bid import Bid, CallForBids, Refusal
from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.messaging.message import Message
from streammesh.runtime.guarded_call import Raised, in_own_task
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text, exc_info, reason_text

BidFunction = Callable[[CallForBids], Bid | Refusal | Awaitable[Bid | Refusal]]

_log = logging.getLogger("streammesh.agent")


@dataclass(eq=False, repr=False)
class Bidder:
    """Bids for agent ``me`` using ``functions``, by capability. Won tasks are passed to ``tasks`` and ``start``."""

    mesh: Mesh
    me: str
    functions: Mapping[str, BidFunction]
    lanes: TaskStreams
    tasks: Settler
    start: Callable[[TaskClaim], None]
    clock: ServerClock
    wakeup: MaintenanceWakeup
    threads: MessageThreads
    #: The claimers with dedicated slots, by capability.
    dedicated: Mapping[str, Claimer] = field(default_factory=dict)

    def listeners(self) -> dict[str, Callable[..., Any]]:
        """Return the handler for each auction message type."""
        return {"auction.call": self.call, "auction.award": self.award, "auction.reject": self.reject}

    # -- Message handlers

    async def call(self, message: Message) -> None:
        """Answer a call for bids before it closes."""
        invitation = message.payload
        remaining_s = max(0.0, (invitation["closes"] - self.clock.now()) / 1000)
        # Every bidder schedules the close, in case the client that opened the auction crashes.
        self.wakeup.within(remaining_s)
        id = invitation["auction"]
        try:
            # A wait for replicas delays this call, and the close with it.
            async with asyncio.timeout(max(remaining_s, invitation["window"] / 1000) + 1.0):
                answer = await self._answer(invitation)
        except TimeoutError:
            _log.warning("agent=%s auction=%s the bid function did not return before bidding closed", self.me, id)
            return
        status, wait = await self.mesh.auctions.bid(id, self.me, answer, self._free())
        if status == "invalid":
            _log.warning("agent=%s auction=%s bid %s was rejected as invalid", self.me, id, answer)
            status, wait = await self.mesh.auctions.bid(id, self.me, Refusal("invalid bid"), self._free())
        self.wakeup.within(wait)

    async def _answer(self, invitation: Mapping[str, Any]) -> Bid | Refusal:
        capability = invitation["capability"]
        if self.tasks.slots.draining:
            return Refusal("draining")
        if capability in self.lanes.closed:
            return Refusal("withdrawn")
        dedicated = self.dedicated.get(capability)
        if capability in (dedicated.lanes if dedicated else self.lanes).paused:
            return Refusal("paused")
        free = self._free()
        if free <= 0 or (dedicated and any(turns.busy for turns in dedicated.turns)):
            return Refusal("full")
        if capability not in self.functions:
            return Bid()
        call = CallForBids(
            invitation["auction"],
            capability,
            invitation["payload"],
            invitation["closes"],
            invitation["deadline"],
            free,
            self.tasks.slots.count,
            self.me,
        )
        return await self._ask_function(call)

    async def refusal(self, claim: TaskClaim, auction: str) -> str | None:
        """Return why the bid function refuses a task that this agent has claimed without winning it, or None."""
        # Decode a separate copy, so that the function cannot modify the handler's payload.
        payload = codec.decode_object(claim.fields.get("payload", ""))
        closes = int(self.clock.now() + 1000 * CAN_HANDLE_TIMEOUT_S)
        deadline = None if claim.deadline is None else int(claim.deadline)
        slots = self.tasks.slots.count
        # The task's own slot would have been free during the bidding.
        free = max(1, min(slots, slots - self.tasks.slots.running + self.tasks.slots.reserved + 1))
        call = CallForBids(auction, claim.capability, payload, closes, deadline, free, slots, self.me)
        try:
            async with asyncio.timeout(CAN_HANDLE_TIMEOUT_S):
                answer = await self._ask_function(call)
        except TimeoutError:
            return f"the bid function took longer than {CAN_HANDLE_TIMEOUT_S:.0f} s"
        return reason_text(answer.reason) if isinstance(answer, Refusal) else None

    async def _ask_function(self, call: CallForBids) -> Bid | Refusal:
        capability = call.capability
        try:
            answer = await in_own_task(self.threads.call(self.functions[capability], call))
        except Raised as raised:
            text = error_text(raised.error)
            _log.error(
                "agent=%s the bid function for %s failed: %s",
                self.me,
                capability,
                text,
                exc_info=exc_info(raised.error),
            )
            return Refusal(f"failed: {text}")
        if isinstance(answer, Bid):
            try:
                return Bid(
                    *(None if value is None else float(value) for value in (answer.eta, answer.cost, answer.quality))
                )
            except BaseException as error:
                return Refusal(f"failed: the bid contains a value that is not a number: {error_text(error)}")
        if not isinstance(answer, Refusal):
            return Refusal(f"failed: expected a Bid or a Refusal, got {type(answer).__name__}")
        return answer

    async def award(self, message: Message) -> None:
        """Reserve a slot and confirm an award, or decline immediately so that the next best bidder gets it."""
        id, award = message.payload["auction"], int(message.payload["award"])
        self.wakeup.within(message.payload["confirm"] / 1000)
        reserved = not self.tasks.slots.draining and await self.tasks.slots.take()
        started = False
        try:
            status, *rest = await self.mesh.auctions.confirm(id, self.me, award, reserved=reserved)
            if status == "ok":
                started = self._begin(id, *rest)
            elif reserved:
                _log.info("agent=%s auction=%s the award was withdrawn before it was confirmed", self.me, id)
        finally:
            if reserved and not started:
                self.tasks.slots.release()

    async def reject(self, message: Message) -> None:
        """Ignore a lost auction. No slot was reserved, so there is nothing to release."""

    # -- Slots

    def _free(self) -> int:
        return max(0, self.tasks.slots.open)

    def _begin(
        self, id: str, entry: str, task: str, attempt: int, failures: int, flat: list[str], identity: str
    ) -> bool:
        """Start the task in the reserved slot. Return False if a duplicate award has already started it."""
        keys = self.mesh.keys
        shard = keys.shard_of(id)
        stream = keys.inbox(self.me, shard)
        if (stream, entry) in self.tasks.held:
            return False
        fields = dict(zip(flat[::2], flat[1::2], strict=True))
        held = TaskClaim(shard, stream, entry, task, attempt, fields.get("capability", ""), fields, failures=failures)
        held.identity = identity
        self.tasks.hold(held)
        self.start(held.decode(self.me))
        return True

    # -- Maintenance

    async def tend(self, id: str) -> None:
        """Advance an auction that is due, and schedule a wakeup for its next step."""
        self.wakeup.within(await self.mesh.auctions.tend(id))

    async def notify_deaths(self, dead: Iterable[str]) -> None:
        """Stop auctions from waiting for agents that have died."""
        try:
            self.wakeup.within(await self.mesh.auctions.tend_all(dead))
        except MeshError as error:
            # The auctions still advance when their timers fire.
            _log.warning("agent=%s could not remove dead agents from open auctions: %s", self.me, error)
