"""Handles messages: from the entry, or the broadcast, to the answer.

Messages have slots of their own, so that an agent whose slots for tasks are all taken still answers a request, casts a
ballot or bids. A message stays pending until its handler has run; when that raises, it is a dead letter of `inbox`.

Where a sender waits for the answer (a request, a vote, a collection), the handler has until one second after the
sender's deadline, and is stopped then. A thread cannot be stopped: it is left behind, and its slot is free all the
same, up to a limit.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping
from functools import partial

from streammesh.agent.claiming.claimed_entry import Claim, StopReason
from streammesh.agent.claiming.outcome import Ack
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.settler import Settler
from streammesh.agent.messages.message_handlers import MessageHandlers, kind_of
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.errors import BoundaryError, InvalidPayload, PayloadError
from streammesh.runtime.guarded_call import UNWINDS, Raised, single_error
from streammesh.runtime.task_control_exceptions import Refuse
from streammesh.serialization import codec
from streammesh.wire.error_text import error_text, exc_info, reason_text
from streammesh.wire.times import milliseconds

#: Seconds after which the log names the types of messages that take all slots.
FULL = 5.0
#: Besides requests: types whose senders wait until the deadline.
_AWAITED = frozenset(("vote.open", "collect.ask"))

_log = logging.getLogger("streammesh.agent")


class MessageExecutor:
    """Runs the ``handlers`` of the agent ``me`` for claimed messages, and settles them by ``settler``. They come by
    mail, and with the tasks where somebody adds one to the inbox by hand."""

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
        self._looking: asyncio.TimerHandle | None = None
        #: While no message can be handled: the types of those that take all slots.
        self.deaf = ""

    def start(self, held: Claim) -> None:
        """Begin to handle a message."""
        self._slots.begin(held, self._message(held), partial(self._give_up, held))

    def start_alone(self, held: Claim) -> None:
        """The same, for slots that only messages use: when all are taken for some seconds, the agent is deaf, and logs
        that."""
        self.start(held)
        if self._slots.open <= 0 and self._looking is None:
            self._looking = self._loop.call_later(FULL, self._look)

    def _look(self) -> None:
        """Some seconds ago all slots were taken: log it if they still are, and check again until one is free."""
        self._looking = None
        before, self.deaf = self.deaf, ""
        if self._slots.open > 0 or self._slots.draining:
            return
        types = Counter(kind_of(held.fields) for held in [*self._settler.held.values(), *self._slots.behind])
        self.deaf = ", ".join(kind for kind, _ in types.most_common(5)) or "?"
        if not before:
            _log.error(
                "agent=%s hears no messages: all %d slots for them are taken, by handlers of %s; give what they wait "
                "for a timeout",
                self._me,
                self._slots.count,
                self.deaf,
            )
        self._looking = self._loop.call_later(FULL, self._look)

    def close(self) -> None:
        """Stop checking."""
        if self._looking is not None:
            self._looking.cancel()

    def _stopping(self, held: Claim) -> asyncio.TimerHandle | None:
        """Stops the handler when nobody waits for the answer any more."""
        fields = held.fields
        if "deadline" not in fields or not (fields.get("reply_to") or fields.get("type") in _AWAITED):
            return None
        try:
            left = (milliseconds(fields["deadline"]) - self._clock.now()) / 1000
        except InvalidPayload:
            return None
        # The handler may notice its deadline itself, and end in order.
        return self._loop.call_later(max(left, 0.0) + UNWINDS, self._slots.stop, held, StopReason.DEADLINE)

    def _give_up(self, held: Claim) -> None:
        """The code of a message was asked to stop and goes on: it takes a slot until it ends."""
        if held.stopping == StopReason.DEADLINE:
            self._settler.settle(held, self._expired(held))
        else:
            # It stays pending, and moves on with the mail when the agent has left.
            self._settler.forget(held)

    def _expired(self, held: Claim) -> Ack:
        kind = kind_of(held.fields)
        _log.warning(
            "agent=%s message %s of type %s was not handled while somebody waited for it: its handler is stopped",
            self._me,
            held.fields.get("id"),
            kind,
        )
        said = f"expired the handler of {kind} took longer than was waited for"
        return Ack(_asked(held.fields), held.fields.get("reply_to", ""), said)

    def _left(self, held: Claim) -> bool:
        """Whether a message that was stopped keeps its slot until its thread ends."""
        return (held.stopping != StopReason.DEADLINE or not self._threads.spare) and self._slots.give_up(held)

    async def _message(self, held: Claim) -> None:
        verdict: Ack | None = None
        stopping = self._stopping(held)
        try:
            verdict = await self._verdict(held)
        except (asyncio.CancelledError, GeneratorExit):
            raise
        except BaseException as error:
            # An unexpected error: somebody waits for the answer to this message.
            text = error_text(error)
            _log.error(
                "agent=%s message %s failed: %s", self._me, held.fields.get("id"), text, exc_info=exc_info(error)
            )
            client = held.fields.get("reply_to", "")
            verdict = Ack(
                _asked(held.fields),
                client or held.fields.get("payload", ""),
                f"{'failed' if client else 'dead'} {text}",
            )
        finally:
            if stopping is not None:
                stopping.cancel()
            if not self._slots.ended(held) and verdict is not None:
                self._settler.settle(held, verdict)

    async def _verdict(self, held: Claim) -> Ack | None:
        fields = held.fields
        client = fields.get("reply_to", "")
        id = _asked(fields)
        cause: Exception
        try:
            said = await self._handlers.hear(fields, request=bool(client), left=partial(self._left, held))
            if held.stopping:
                # It has swallowed its cancellation, and may have done half of its work.
                raise asyncio.CancelledError
            return Ack(id, client, said)
        except asyncio.CancelledError as error:
            if held.stopping == StopReason.DEADLINE:
                return None if held.over else self._expired(held)
            if held.stopping:
                # It stays pending with this agent, and moves on with the mail when the agent has left.
                if not held.over:
                    self._settler.forget(held)
                return None
            if self._slots.torn():
                raise
            cause = Raised(error)
        except Exception as error:
            cause = error
        word = single_error(cause.error) if isinstance(cause, Raised) else cause
        if isinstance(word, Refuse) and client:
            try:
                declined = {"reason": reason_text(word.reason), "retry_after": word.retry_after}
                return Ack(id, client, f"refused {codec.encode(declined, what='refusal').decode()}")
            except PayloadError as error:
                cause = Raised(error)
        text = self._handlers.failed(fields, cause) if not held.over else ""
        if client and isinstance(word, BoundaryError):
            return Ack(id, client, f"boundary {type(word).__name__} {word}")
        if client:
            return Ack(id, client, f"failed {text}")
        return Ack(id, fields.get("payload", ""), f"dead {text}")


def _asked(fields: Mapping[str, str]) -> str:
    """The id of a message as its answer names it."""
    return " ".join((fields.get("id", ""), fields.get("correlation", ""), fields.get("request", ""))).rstrip()
