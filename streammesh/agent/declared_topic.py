"""Topics that are declared beside a function: each of their messages starts it."""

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
from streammesh.wire.lineage import lineage
from streammesh.wire.names import check_name
from streammesh.wire.printable import logger

#: Messages of which the tasks are sent at once.
AT_ONCE = 100
#: The most characters of an id.
LONGEST = 128

_log = logger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class DeclaredTopic:
    """The topic ``name``, of which each message starts a declared function."""

    name: str
    target: Declaration

    @staticmethod
    def make(function: Any, name: str, others: Iterable[DeclaredTopic]) -> DeclaredTopic:
        """Raises ConfigError for a function that was not declared before, or has the name of one of the ``others``."""
        made = DeclaredTopic(check_name(name, "topic"), declared_below(function, "topic"))
        if any((one.name, one.target.name) == (made.name, made.target.name) for one in others):
            raise ConfigError(
                f"the topic {made.name!r} starts something called {made.target.name!r} already, and a name gets each "
                "message once; keep @agent.topic over one version of a workflow, and give a capability another name"
            )
        return made

    async def read(self, mesh: Mesh) -> None:
        """Start a task or run for each message, until cancelled. All agents share them, as a group that has the name of
        the function; a message is done once its task or run is in the server."""
        subscription = mesh.topics.subscribe(self.name, self.target.name, prefetch=AT_ONCE, mesh=mesh, by_hand=True)
        room = asyncio.Semaphore(AT_ONCE)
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
        # A message that comes twice starts one task.
        id = f"{self.name}:{message.entry}:{self.target.name}"
        id = id if len(id) <= LONGEST else sha1(id.encode()).hexdigest()
        failed, pause = "", 0.1
        while True:
            try:
                if self.target.kind == "workflow":
                    await mesh.start(self.target.name, message.payload, id=id, version=self.target.version)
                else:
                    await mesh.enqueue(self.target.name, message.payload, id=id)
            except StoreUnavailable as error:
                # The server is full or away: the message stays with this agent, which goes on to renew it.
                _log.warning("topic=%s for=%s waits for the server: %s", self.name, self.target.name, error)
                pause = min(5.0, 2 * pause)
                await asyncio.sleep(pause)
                continue
            except MeshError as error:
                failed = str(error)
            break
        if failed:
            said = "topic=%s for=%s message %s starts nothing, and is a dead letter: %s"
            _log.error(said, self.name, self.target.name, message.entry, failed)
        await message.done(failed)
