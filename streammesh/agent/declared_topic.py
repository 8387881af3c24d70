"""Subscriptions declared with `Agent.topic`, which start a task or run for each message."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha1
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.declarations.declared import Declaration, declared_below
from streammesh.errors import BroadcastGap, ConfigError, MeshError, StoreUnavailable
from streammesh.messaging.message import Message
from streammesh.text.printable import logger
from streammesh.wire.lineage import lineage
from streammesh.wire.names import check_name

MAX_CONCURRENT_STARTS = 100
MAX_ID_CHARS = 128

_log = logger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class DeclaredTopic:
    """A subscription of a declared function to the topic ``name``."""

    name: str
    target: Declaration

    @staticmethod
    def make(function: Any, name: str, others: Iterable[DeclaredTopic]) -> DeclaredTopic:
        """Validate the subscription. Raises ConfigError if the function is undeclared or duplicates one of
        ``others``."""
        topic = DeclaredTopic(check_name(name, "topic"), declared_below(function, "topic"))
        if any((other.name, other.target.name) == (topic.name, topic.target.name) for other in others):
            raise ConfigError(
                f"{topic.target.name!r} is already subscribed to the topic {topic.name!r}; remove the duplicate "
                "@agent.topic. If a workflow has several versions, subscribe only one version. If a workflow and a "
                "capability share this name, rename one of them"
            )
        return topic

    async def read(self, mesh: Mesh) -> None:
        """Start a task or run for each message, until cancelled.

        Agents share the messages through a consumer group named after the target. A message is acknowledged once its
        task or run is stored.
        """
        subscription = mesh.topics.subscribe(
            self.name, self.target.name, prefetch=MAX_CONCURRENT_STARTS, mesh=mesh, by_hand=True
        )
        room = asyncio.Semaphore(MAX_CONCURRENT_STARTS)
        async with subscription as messages, asyncio.TaskGroup() as starting:
            while True:
                try:
                    async for message in messages:
                        await room.acquire()
                        starting.create_task(self._start(mesh, message)).add_done_callback(lambda _: room.release())
                except BroadcastGap as gap:
                    _log.error("%s: %s", self.target.name, gap)

    async def _start(self, mesh: Mesh, message: Message) -> None:
        lineage.set(message.line)
        # A deterministic ID makes redelivery idempotent.
        id = f"{self.name}:{message.entry}:{self.target.name}"
        id = id if len(id) <= MAX_ID_CHARS else sha1(id.encode()).hexdigest()
        failed, pause = "", 0.1
        while True:
            try:
                if self.target.kind == "workflow":
                    await mesh.start(self.target.name, message.payload, id=id, version=self.target.version)
                else:
                    await mesh.enqueue(self.target.name, message.payload, id=id)
            except StoreUnavailable as error:
                # Redis is full or unavailable. This agent keeps the message and continues to renew it.
                _log.warning("topic=%s for=%s waits for the server: %s", self.name, self.target.name, error)
                pause = min(5.0, 2 * pause)
                await asyncio.sleep(pause)
                continue
            except MeshError as error:
                failed = str(error)
            break
        if failed:
            text = "topic=%s for=%s message %s could not be started and is now a dead letter: %s"
            _log.error(text, self.name, self.target.name, message.entry, failed)
        await message.done(failed)
