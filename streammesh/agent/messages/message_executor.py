"""Execution and settlement of claimed messages.

Messages have separate slots, so an agent that is busy with tasks can still answer, vote and bid. A message stays
pending until its handler finishes. If the handler raises, the message becomes a dead letter under `inbox`.

When a sender is waiting for an answer, the handler is stopped one second after the sender's deadline. A thread cannot
be stopped, so it is abandoned and its slot is freed, up to `MAX_ABANDONED_THREADS`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping
from functools import partial

from streammesh.agent.claiming.claimed_entry import Claim, StopReason
from streammesh.agent.claiming.outcome import Ack
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.claiming.timing import ServerClock
from streammesh.agent.messages.message_handlers import MessageHandlers, kind_of
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.errors import BoundaryError, InvalidPayload, PayloadError
from streammesh.runtime.guarded_call import CANCEL_TIMEOUT_S, Raised, single_error
from streammesh.runtime.resource_use import NOT_STARTED
from streammesh.runtime.task_control_exceptions import Refuse
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text, exc_info, reason_text
from streammesh.wire.times import milliseconds

#: How long all message slots must be busy before an error is logged.
SATURATION_CHECK_S = 5.0
#: Message types other than requests whose senders wait until the deadline.
_AWAITED = frozenset(("vote.open", "collect.ask"))

_log = logging.getLogger("streammesh.agent")


class MessageExecutor:
    """Runs and settles messages from the agent's mail stream, and any that were added directly to its task inbox."""

    def __init__(
        self, me: str, handlers: MessageHandlers, threads: MessageThreads, settler: Settler, clock: ServerClock
    ) -> None:
        self._me = me
        self._handlers = handlers
        self._threads = threads
        self._settler = settler
        self._slots = settler.slots
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._saturation_timer: asyncio.TimerHandle | None = None
        #: The message types that occupy the slots while all slots are busy, otherwise ''.
        self.deaf = ""

    def start(self, held: Claim) -> None:
        self._slots.begin(held, self._message(held), partial(self._give_up, held))

    def start_alone(self, held: Claim) -> None:
        """Start handling a message in a dedicated message slot, and watch for saturation of those slots."""
        self.start(held)
        if self._slots.open <= 0 and self._saturation_timer is None:
            self._saturation_timer = self._loop.call_later(SATURATION_CHECK_S, self._check_saturation)

    def _check_saturation(self) -> None:
        """Log an error if all slots are still busy, and keep checking until one is free."""
        self._saturation_timer = None
        before, self.deaf = self.deaf, ""
        if self._slots.open > 0 or self._slots.draining:
            return
        types = Counter(kind_of(held.fields) for held in [*self._settler.held.values(), *self._slots.behind])
        self.deaf = ", ".join(kind for kind, _ in types.most_common(5)) or "?"
        if not before:
            _log.error(
                "agent=%s cannot receive messages: all %d message slots are occupied by handlers of %s; "
                "add a timeout to whatever they are waiting for",
                self._me,
                self._slots.count,
                self.deaf,
            )
        self._saturation_timer = self._loop.call_later(SATURATION_CHECK_S, self._check_saturation)

    def close(self) -> None:
        """Cancel the saturation check."""
        if self._saturation_timer is not None:
            self._saturation_timer.cancel()

    def _schedule_deadline(self, held: Claim) -> asyncio.TimerHandle | None:
        """Schedule the handler to be stopped once the sender is no longer waiting."""
        fields = held.fields
        if "deadline" not in fields or not (fields.get("reply_to") or fields.get("type") in _AWAITED):
            return None
        try:
            remaining_s = (milliseconds(fields["deadline"]) - self._clock.now()) / 1000
        except InvalidPayload:
            return None
        # Give the handler time to notice the deadline and exit cleanly.
        return self._loop.call_later(
            max(remaining_s, 0.0) + CANCEL_TIMEOUT_S, self._slots.stop, held, StopReason.DEADLINE
        )

    def _give_up(self, held: Claim) -> None:
        """Abandon a handler that ignored cancellation. It occupies a slot until it exits."""
        if held.stopping == StopReason.DEADLINE:
            self._settler.settle(held, self._expired(held))
        else:
            # The message stays pending and is handled with the rest of the mail after this agent leaves.
            self._settler.forget(held)

    def _expired(self, held: Claim) -> Ack:
        kind = kind_of(held.fields)
        _log.warning(
            "agent=%s message %s of type %s passed its deadline; stopping its handler",
            self._me,
            held.fields.get("id"),
            kind,
        )
        reply = f"expired the handler of {kind} did not finish before the deadline"
        return Ack(_reply_id(held.fields), held.fields.get("reply_to", ""), reply)

    def _keeps_slot(self, held: Claim) -> bool:
        """Return whether a stopped message keeps its slot until its thread exits."""
        return (held.stopping != StopReason.DEADLINE or not self._threads.spare) and self._slots.give_up(held)

    async def _message(self, held: Claim) -> None:
        ack: Ack | None = None
        deadline_timer = self._schedule_deadline(held)
        try:
            ack = await self._outcome(held)
        except (asyncio.CancelledError, GeneratorExit):
            raise
        except BaseException as error:
            # Settle even after an unexpected error, because a sender may be waiting.
            text = error_text(error)
            _log.error(
                "agent=%s message %s failed: %s", self._me, held.fields.get("id"), text, exc_info=exc_info(error)
            )
            client = held.fields.get("reply_to", "")
            ack = Ack(
                _reply_id(held.fields),
                client or held.fields.get("payload", ""),
                f"{'failed' if client else 'dead'} {text}",
            )
        finally:
            if deadline_timer is not None:
                deadline_timer.cancel()
            if not self._slots.ended(held) and ack is not None:
                self._settler.settle(held, ack)

    def _stopped(self, held: Claim, error: asyncio.CancelledError) -> Ack | None:
        if held.stopping == StopReason.DEADLINE:
            return self._expired(held)
        client = held.fields.get("reply_to", "")
        if held.stopping == StopReason.RELEASE and client and NOT_STARTED in getattr(error, "__notes__", ()):
            # The sender may safely try another agent.
            return Ack(_reply_id(held.fields), client, _refusal(Refuse("it stopped before the request had its turn")))
        # The message stays pending and is handled with the rest of the mail after this agent leaves.
        self._settler.forget(held)
        return None

    async def _outcome(self, held: Claim) -> Ack | None:
        fields = held.fields
        client = fields.get("reply_to", "")
        id = _reply_id(fields)
        cause: Exception
        try:
            reply = await self._handlers.hear(fields, request=bool(client), left=partial(self._keeps_slot, held))
            if held.stopping:
                # The handler swallowed its cancellation, so its work may be incomplete.
                raise asyncio.CancelledError
            return Ack(id, client, reply)
        except asyncio.CancelledError as error:
            if held.stopping:
                return None if held.over else self._stopped(held, error)
            if self._slots.agent_cancelled():
                raise
            cause = Raised(error)
        except Exception as error:
            cause = error
        underlying = single_error(cause.error) if isinstance(cause, Raised) else cause
        if isinstance(underlying, Refuse) and client:
            try:
                return Ack(id, client, _refusal(underlying))
            except PayloadError as error:
                cause = Raised(error)
        text = self._handlers.failed(fields, cause) if not held.over else ""
        if client and isinstance(underlying, BoundaryError):
            return Ack(id, client, f"boundary {type(underlying).__name__} {underlying}")
        if client:
            return Ack(id, client, f"failed {text}")
        return Ack(id, fields.get("payload", ""), f"dead {text}")


def _reply_id(fields: Mapping[str, str]) -> str:
    """Return the message, correlation and request IDs that identify a reply."""
    return " ".join((fields.get("id", ""), fields.get("correlation", ""), fields.get("request", ""))).rstrip()


def _refusal(refuse: Refuse) -> str:
    declined = {"reason": reason_text(refuse.reason), "retry_after": refuse.retry_after}
    return f"refused {codec.encode(declined, what='refusal').decode()}"
