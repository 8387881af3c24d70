"""Publish/subscribe topics. Each topic is a stream that retains about `TOPIC_LENGTH` messages, read or not.

Publishing is one durable write that does not depend on subscribers. A subscriber without a group reads every message
with its own cursor. A consumer group delivers each message to one member. The message stays pending until that member
moves to the next one, and is reassigned if its lease expires. A reader that misses trimmed messages always gets a
`BroadcastGap`. The group of a declared subscription also keeps its unread messages, for up to a week.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Any, Self

from streammesh.errors import BroadcastGap, ConfigError, InvalidPayload, MeshError
from streammesh.messaging.message import Message
from streammesh.messaging.messages import Messages
from streammesh.runtime.protected_tasks import background_task, run_to_completion
from streammesh.store.confirmations import CONFIRM_TIMEOUT_S
from streammesh.store.lenient_replies import fields_of, list_of
from streammesh.store.pending_write import PendingWrite
from streammesh.store.reply_listener import ended
from streammesh.store.shared_tail import SharedTail
from streammesh.store.store import LONGEST_READ_S, Store
from streammesh.store.stream_tail import Tail
from streammesh.text.printable import logger
from streammesh.wire.durability import PRIMARY
from streammesh.wire.error_text import error_text
from streammesh.wire.keys import Keys
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import seconds, whole
from streammesh.wire.reserved_entry_fields import header_field
from streammesh.wire.text_checks import check_entry, truncated

#: The approximate number of messages retained per topic.
TOPIC_LENGTH = 10_000
#: A message becomes a dead letter after this many unacknowledged deliveries.
MAX_DELIVERIES = 3
#: How long a subscriber without a group counts as present after its last renewal.
SUBSCRIBER_TTL_S = 30.0

_log = logger("streammesh.topics")


class Topics:
    """The topics of one mesh."""

    def __init__(self, store: Store, keys: Keys, messages: Messages) -> None:
        self.store = store
        self.keys = keys
        self.messages = messages
        #: The blocking read of the open subscriptions. All topics are in shard 0.
        self.reader: SharedTail | None = None

    async def names(self) -> list[str]:
        """Return the names of all topics that have been published to."""
        known = list_of(await self.store.look("HKEYS", self.keys.topics))
        return sorted(name for name in known if name != "*" and " " not in name)

    async def publish(
        self,
        topic: str,
        payload: Any,
        *,
        require_subscriber: bool = False,
        id: str = "",
        fields: Mapping[str, str] = {},
    ) -> str:
        """Publish to a topic and return the message ID. Atomic and safe to repeat. Raises like `Messages.publish`.

        ``fields`` holds the headers as ``header.<name>``, and the trace context.
        """
        mode = "require" if require_subscriber else ""
        extra: tuple[str, ...] = ("id", id) if id else ()
        for name, value in fields.items():
            extra += (header_field(name.removeprefix("header.")) if name.startswith("header.") else name, value)
        topic = check_name(topic, "topic")
        where = f"topic {topic}"
        return await self.messages.publish(where, topic, payload, kept=TOPIC_LENGTH, mode=mode, extra=extra)

    async def open(self, topic: str, group: str, who: str, start: str) -> tuple[str, str, str]:
        """Register a subscriber and return (status, starting cursor, position).

        If the status is 'ok', the position is the number of the last message before the cursor. If it is 'gap', the
        position is the oldest retained entry.
        """
        status, cursor, before = await self.store.run(
            "topic_open", [self.keys.prefix()], [topic, group, who, start, int(SUBSCRIBER_TTL_S * 1000)]
        )
        return status, cursor, before

    async def declare(self, topic: str, group: str, start: str = "tail") -> None:
        """Create a consumer group if it is missing, and keep the messages that it has not read."""
        await self.store.run("topic_open", [self.keys.prefix()], [topic, group, "", start, 0, "declared"])

    async def has_unread(self, topic: str, group: str) -> bool:
        """Return whether the topic has a message that ``group`` has not acknowledged."""
        stream = self.keys.topic(topic)
        for found in map(fields_of, list_of(await self.store.look("XINFO", "GROUPS", stream))):
            if found["name"] == group:
                after = f"({found['last-delivered-id']}"
                return bool(int(found["pending"]) or await self.store.look("XRANGE", stream, after, "+", "COUNT", 1))
        return False

    async def trim(self) -> None:
        """Delete the backlogs that declared subscriptions have read or abandoned."""
        for topic in fields_of(await self.store.look("HGETALL", self.keys.declared_topics)):
            while await self.store.run("topic_trim", [self.keys.prefix()], [topic, TOPIC_LENGTH]) >= TOPIC_LENGTH / 2:
                pass

    async def take(
        self, topic: str, group: str, who: str, count: int, lease: float, held: list[str]
    ) -> tuple[list[str], str, int, str, list[tuple[str, int, list[str]]]]:
        """Renew the messages that ``who`` holds and claim up to ``count`` more. `topic_take` documents the reply."""
        args = [topic, group, who, count, int(lease * 1000), MAX_DELIVERIES, *held]
        lost, newest, missed, first, items = await self.store.run(
            "topic_take", [self.keys.prefix()], args, durability=None if count else PRIMARY
        )
        return lost, newest, int(missed), first, [(entry, int(deliveries), flat) for entry, deliveries, flat in items]

    async def done(self, topic: str, group: str, who: str, entry: str, why: str = "") -> bool:
        """Acknowledge a message, or dead-letter it with reason ``why``. Return False if another member now holds it."""
        args = [topic, group, who, entry, "dead" if why else "replied", truncated(why)]
        return bool(await self.store.run("topic_done", [self.keys.prefix()], args) == "ok")

    async def leave(self, topic: str, group: str, who: str) -> bool:
        """Unsubscribe and release pending messages to other members. Return False if some could not be released."""
        return bool(await self.store.run("topic_leave", [self.keys.prefix()], [topic, group, who]) == "ok")


class Subscription:
    """An async iterator over a topic's messages. Use it from one asyncio task at a time.

    Enter it with ``async with mesh.subscribe("news") as messages``, then use ``async for message in messages``.
    Anything that the loop body sends or enqueues joins the message's flow. If the body raises, a consumer group's
    message is released to another member.

    Iteration raises `BroadcastGap` if messages were trimmed before they were read. Iterate again to continue after the
    gap. ``cursor`` is the entry ID of the last message. Pass it as ``start=`` to resume in a later subscription.
    """

    def __init__(
        self,
        topics: Topics,
        topic: str,
        group: str | None = None,
        start: str = "tail",
        *,
        lease: float | timedelta = 10.0,
        prefetch: int = 1,
        mesh: Any = None,
        by_hand: bool = False,
    ) -> None:
        """With ``by_hand``, only ``message.done()`` acknowledges a message. Invalid options raise `ConfigError`."""
        self.topic = check_name(topic, "topic")
        self.group = "" if group is None else check_name(group, "group")
        if start not in ("tail", "head") and not start.replace("-", "", 1).isdecimal():
            raise ConfigError(
                f"invalid start={start!r}: expected 'tail', 'head', or a stream entry ID from message.entry"
            )
        lease, prefetch = seconds(lease, "lease"), whole(prefetch, "prefetch")
        if not 0.1 <= lease < 86_400 or not 1 <= prefetch <= 1000:
            raise ConfigError(
                f"invalid lease={lease!r} or prefetch={prefetch!r}: lease must be at least 0.1 s and less than a day, "
                "and prefetch must be from 1 to 1000"
            )
        #: The subscriber's name, which is also its consumer name in the group.
        self.who = f"{topics.messages.source}.{secrets.token_hex(3)}"
        self.cursor = start
        #: The number of messages that were handled twice because another member took them over during handling.
        self.lost = 0
        self._topics = topics
        self._store = topics.store
        self._lease = lease
        self._prefetch = prefetch
        self._mesh = mesh
        self._by_hand = by_hand
        self._number = -1
        self._ready: deque[Message | BroadcastGap] = deque()
        self._held: dict[str, None] = {}
        self._current: Message | None = None
        self._stream = topics.keys.topic(self.topic)
        self._stopping = False
        self._renewer: asyncio.Task[None] | None = None
        self._outer: Lineage | None = None

    async def __aenter__(self) -> Self:
        if self._renewer is not None:
            raise ConfigError("this subscription was already started; call subscribe() again for a new one")
        self._outer = lineage.get()
        status, cursor, before = await self._topics.open(self.topic, self.group, self.who, self.cursor)
        self.cursor = cursor
        if status == "gap":
            self._ready.append(self._gap(None, before))
        else:
            self._number = int(before)
        bell = self._topics.keys.replies(secrets.token_hex(6), 0)
        self._reader = self._topics.reader = self._topics.reader or SharedTail(self._store, "topic", bell)
        self._tail = Tail(self._store, self._reader.link, {self._stream: cursor})
        self._reader.tails.add(self._tail)
        self._renewer = background_task(self._renew_loop())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Acknowledge the current message, or release it if the block raised, and then unsubscribe."""
        lineage.set(self._outer)
        self.stop()
        try:
            if kind is None:
                await self._finish()
        except MeshError as failure:
            _log.warning("subscriber=%s could not acknowledge its last message: %s", self.who, failure)
        finally:
            await run_to_completion(self._leave())

    async def _leave(self) -> None:
        assert self._renewer is not None
        self._renewer.cancel()
        try:
            # Waiting longer is pointless, because lease expiry releases the messages anyway.
            async with asyncio.timeout(max(5.0, self._lease)):
                await asyncio.wait([self._renewer])
                if not await self._topics.leave(self.topic, self.group, self.who):
                    _log.warning(
                        "subscriber=%s left pending messages in %s; they are released when its lease expires",
                        self.who,
                        self.topic,
                    )
        except (MeshError, TimeoutError) as failure:
            _log.warning("subscriber=%s could not unsubscribe from %s: %s", self.who, self.topic, error_text(failure))
        finally:
            self._reader.tails.discard(self._tail)
            if not self._reader.tails and self._topics.reader is self._reader:
                self._topics.reader = None
                await ended(self._reader.tasks.values())
                await self._store.drop(self._reader.link)

    def stop(self) -> None:
        """Stop iterating after the current message. This method does not wait."""
        self._stopping = True
        if self._renewer is not None:
            self._reader.answer(self._tail, [])

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        if self._renewer is None:
            raise ConfigError("the subscription has not started; use `async with mesh.subscribe(...) as messages`")
        await self._finish()
        lineage.set(self._outer)
        while not self._stopping:
            if self._ready:
                item = self._ready.popleft()
                if isinstance(item, BroadcastGap):
                    raise item
                self.cursor = item.entry
                if not self._by_hand:
                    self._current = item
                    lineage.set(item.line)
                return item
            await (self._take() if self.group else self._read())
        raise StopAsyncIteration

    async def _finish(self) -> None:
        current, self._current = self._current, None
        if current is not None:
            await self._done(current.entry)

    async def _done(self, entry: str, failure: str = "") -> None:
        if not self.group or entry not in self._held:
            return
        if not await self._topics.done(self.topic, self.group, self.who, entry, failure):
            self.lost += 1
            _log.warning(
                "subscriber=%s lost its lease on message %s of %s to another member",
                self.who,
                entry,
                self.topic,
            )
        self._held.pop(entry, None)

    async def _take(self) -> None:
        """Claim the next messages as a member of a consumer group."""
        held = list(self._held)
        try:
            _, newest, missed, first, items = await self._topics.take(
                self.topic, self.group, self.who, self._prefetch, self._lease, held
            )
        except PendingWrite as pending:
            _, newest, missed, first, items = pending.reply
            items = await self._confirmed(items, pending) if items else []
        if missed:
            self._ready.append(self._gap(missed, first))
        for entry, deliveries, flat in items:
            self._held[entry] = None
            try:
                self._ready.append(self._message(entry, flat, deliveries))
            except InvalidPayload as error:
                await self._done(entry, str(error))
        if not (items or self._stopping):
            self._tail.cursors[self._stream] = newest
            await self._reader.next(self._tail, min(LONGEST_READ_S, self._lease / 3))

    async def _confirmed(
        self, items: list[tuple[str, int, list[str]]], pending: PendingWrite
    ) -> list[tuple[str, int, list[str]]]:
        """Keep the lease on claimed messages until the claim is confirmed. Return none if it may be lost."""
        self._held.update(dict.fromkeys(entry for entry, _, _ in items))
        try:
            confirmed = None
            while confirmed is None and not self._stopping:
                confirmed = await pending.wait(CONFIRM_TIMEOUT_S)
            return items if confirmed else []
        finally:
            for entry, _, _ in items:
                self._held.pop(entry, None)

    async def _read(self) -> None:
        """Read the next messages by cursor, without a consumer group."""
        for _, entry, flat in await self._reader.next(self._tail, LONGEST_READ_S):
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            number = int(fields.get("number") or -1)
            if number > self._number + 1 and self._number >= 0:
                await self._note_missing(self._number + 1, number - 1, entry)
            self._number = number if number >= 0 else self._number
            self._tail.cursors[self._stream] = entry
            try:
                self._ready.append(self._message(entry, flat))
            except InvalidPayload as error:
                _log.error("subscriber=%s cannot read %s of %s: %s", self.who, entry, self.topic, error)

    async def _note_missing(self, first: int, last: int, entry: str) -> None:
        """Report the numbers before ``entry`` as a gap, except those of erased messages."""
        erased = await self._store.command("ZCOUNT", f"{self._stream}:erased", first, last)
        if lost := last - first + 1 - erased:
            self._ready.append(self._gap(lost, entry))

    def _message(self, entry: str, flat: list[str], delivery: int = 1) -> Message:
        fields = dict(zip(flat[::2], flat[1::2], strict=True))
        fields.pop("number", None)
        check_entry(fields)
        # A late event is still valid, so subscribers do not inherit its deadline.
        line = Lineage.of_message(fields, fields.get("id") or entry, self._topics.messages.source)
        line = line._replace(deadline=None)
        message = Message.of(fields, line, self._mesh, entry)
        id, type, settle = message.id or entry, message.type or self.topic, partial(self._done, entry)
        return replace(message, id=id, type=type, delivery=delivery, settle=settle, line=line)

    def _gap(self, lost: int | None, first: str) -> BroadcastGap:
        subject = f"{lost} messages" if lost is not None else "messages"
        return BroadcastGap(
            f"{subject} of topic {self.topic} were dropped before {self.group or self.who} read them; about "
            f"{TOPIC_LENGTH} messages are retained, and the oldest is {first}",
            first=first,
            lost=lost,
        )

    async def _renew_loop(self) -> None:
        """Periodically renew the leases on held messages, or the presence of a subscriber without a group."""
        while True:
            await asyncio.sleep(self._lease / 3 if self.group else SUBSCRIBER_TTL_S / 3)
            try:
                if not self.group:
                    await self._topics.open(self.topic, "", self.who, "")
                elif self._held:
                    await self._topics.take(self.topic, self.group, self.who, 0, self._lease, list(self._held))
            except MeshError as error:
                _log.warning("subscriber=%s could not renew %s: %s", self.who, self.topic, error)
