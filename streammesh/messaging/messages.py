"""Messages between agents and clients: to one inbox, to everybody, or as a request that expects an answer.

A message to an agent stays pending until its handler has run; when the handler raises, or the agent dies before that,
it becomes a dead letter of `inbox`. Each agent gets a broadcast at most once. A request ends in an answer, a typed
error as soon as nobody can answer (NoCapableAgent, UnknownAgent, AgentDied), or its deadline.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

from streammesh.errors import (
    AgentDied,
    Backpressure,
    DeadlinePassed,
    InvalidName,
    InvalidPayload,
    MeshError,
    NoCapableAgent,
    NotUnderstood,
    Refused,
    RemoteError,
    RequestTimeout,
    UnknownAgent,
)
from streammesh.messaging.message import Message
from streammesh.serialization import codec
from streammesh.store.reply_listener import Replies
from streammesh.store.store import Store
from streammesh.wire.error_text import error_type_of
from streammesh.wire.keys import Keys
from streammesh.wire.lineage import lineage
from streammesh.wire.names import check_id, new_id
from streammesh.wire.option_checks import seconds_left
from streammesh.wire.runaway_limits import FlowLimits, refusal, told_refusal

#: About how many broadcast messages are kept for slow readers.
BROADCAST_LENGTH = 1000


#: Prefixes of the types that the mesh's own scripts send to agents; nobody else may send these.
RESERVED = ("auction.", "collect.", "gossip.", "vote.")


def check_type(type: str) -> str:
    """Return ``type`` if it is a legal type of message; raises InvalidName otherwise, and for those that are the mesh's
    own.
    """
    if check_id(type, "message type").startswith(RESERVED):
        raise InvalidName(
            f"message type {type!r} is not usable: what begins with {' '.join(RESERVED)} is sent by the mesh alone; "
            "use another word"
        )
    return type


class Messages:
    """The messages of one mesh; ``source`` is the name of this client outside of handlers."""

    def __init__(
        self, store: Store, keys: Keys, replies: Replies, boundaries: FlowLimits | None = None, source: str = ""
    ) -> None:
        self._store = store
        self._keys = keys
        self._replies = replies
        self.boundaries = boundaries or FlowLimits()
        self.source = source or f"client-{replies.client}"

    async def publish(
        self, where: str, type: str, payload: Any, *, kept: int = 0, mode: str = "", extra: tuple[Any, ...] = ()
    ) -> str:
        """Publish to ``where``: 'agent <id>', 'broadcast' or 'topic <name>'; returns the message's id. One script, safe
        to repeat.

        ``kept`` is about how many messages of a broadcast or topic are kept (an agent's mail has its own boundary),
        ``mode`` is 'forward', 'require' or '', ``extra`` are more fields of the entry. Raises UnknownAgent,
        NoCapableAgent, Backpressure, PayloadError, HopLimit, Cycle, BudgetExceeded, DeadlinePassed.
        """
        kind = check_id(type, "message type") if where.startswith("topic ") else check_type(type)
        line = lineage.get()
        pairs = dict(zip(extra[::2], extra[1::2], strict=True))
        id = str(pairs.pop("id", "")) or new_id()
        source = line.agent if line is not None and line.agent else self.source
        entry: list[Any] = ["id", id, "type", kind, "payload", codec.encode(payload), "source", source]
        entry += line.pairs() if line is not None else ("correlation", id)
        for name, value in pairs.items():
            entry += (name, value)
        kept = self.boundaries.mail if where.startswith("agent ") else kept
        word = await self._store.run(
            "message_send", [self._keys.prefix()], [where, kept, self.boundaries.for_message(), mode, *entry]
        )
        if word.startswith("unusable "):
            raise MeshError(
                f"WRONGTYPE: the key {word[9:]} holds another type than it should, or a stream whose ids are used up: "
                "nothing was sent"
            )
        if word == "missing":
            raise UnknownAgent(f"no live agent has the id {where.removeprefix('agent ')!r}; it left or died")
        if word == "nobody":
            raise NoCapableAgent(f"nobody subscribes to {where}; nothing was published", reason="no_subscriber")
        if word.startswith("full "):
            _, length, waited = word.split()
            wait = min(30.0, max(0.1, int(waited) / 2000))
            raise Backpressure(
                f"message {type!r} was not sent: {length} messages wait for {where.removeprefix('agent ')}, the oldest "
                f"for {int(waited) / 1000:.1f} s; try again in {wait:.1f} s, or raise mesh.boundaries.mail",
                length=int(length),
                retry_after=wait,
            )
        if word != "ok":
            raise refusal(word, f"message {type!r}", line)
        return id

    async def send(self, to: str, type: str, payload: Any) -> str:
        """Put a message into the mail of the live agent with the id ``to``; returns the message's id. Errors as in
        `publish`.
        """
        return await self.publish(f"agent {to}", type, payload)

    async def broadcast(self, type: str, payload: Any) -> str:
        """Send to every live agent but the sender, once each; agents that join later do not see it.
        Returns the message's id."""
        return await self.publish("broadcast", type, payload, kept=BROADCAST_LENGTH)

    async def heard(self, flow: str, id: str, who: str, error: str = "") -> None:
        """Add to the story of the flow that ``who`` heard the broadcast ``id``, and the error, if any."""
        word = "failed" if error else "replied"
        await self._store.run("broadcast_trace", [self._keys.prefix()], [flow, id, who, word, error])

    async def forward(self, message: Message, to: str) -> str:
        """Hand ``message`` on to the live agent ``to``, which answers in its handler's place. Raises Cycle, and as
        `publish`.
        """
        extra: tuple[Any, ...] = ()
        if message.reply_to:
            extra += ("reply_to", message.reply_to, "request", message.request)
        if message.deadline is not None:
            extra += ("deadline", message.deadline)
        for name, value in message.headers.items():
            extra += (name, value)
        return await self.publish(f"agent {to}", message.type, message.payload, mode="forward", extra=extra)

    async def request(self, to: str, type: str, payload: Any, timeout: float | timedelta) -> Any:
        """Send a message to the live agent ``to`` and return its handler's answer.

        Raises UnknownAgent, AgentDied, NotUnderstood, RemoteError, RequestTimeout after ``timeout`` seconds, or the
        BoundaryError of the boundary that it reached, here or after a forward. In a handler, the deadline is at the
        latest that of the handled task or message.
        """
        timeout = seconds_left(timeout, "timeout", least=0.001, error=InvalidPayload)
        id = new_id()
        # Messages are in the first shard, and so are their answers.
        future = self._replies.expect(id, 0)
        try:
            async with asyncio.timeout(timeout):
                line = lineage.get()
                own = f"+{int(timeout * 1000)}"
                until = line.until(own) if line is not None else own
                extra = ("id", id, "deadline", until, "reply_to", self._replies.client)
                await self.publish(f"agent {to}", type, payload, extra=extra)
                answer = await future
        except TimeoutError:
            raise RequestTimeout(
                f"{to} did not answer {type!r} within {timeout} s; whether it acted is unknown"
            ) from None
        finally:
            self._replies.forget(id, future)
        said = answer.value or ""
        match answer.state:
            case "replied":
                return codec.decode(said, what="answer") if said else None
            case "died":
                raise AgentDied(said or f"{to} died before it answered")
            case "refused":
                word = codec.decode_object(said)
                raise Refused(word["reason"], retry_after=word["retry_after"])
            case "not_understood":
                raise NotUnderstood(said)
            case "expired":
                raise DeadlinePassed(f"{to}: {said}; {type!r} was surely not begun")
            case "boundary":
                raise told_refusal(said)
            case _:
                raise RemoteError(said, agent=to, error_type=error_type_of(said))
