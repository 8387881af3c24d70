"""The capabilities of a serving agent: how they are registered, and added and removed at run time.

A capability that is withdrawn is closed first (nothing more is claimed from its queue, tasks addressed to the agent are
handed on), then its running tasks are finished, then it leaves the registry. Tasks in its queue stay there for the
others.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping
from threading import Event

from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.claiming.streams import TaskStreams
from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, ServerFull
from streammesh.handlers.handler import Handler
from streammesh.limits.limit import Limit, gates_word
from streammesh.wire.keys import GROUP

_log = logging.getLogger("streammesh.agent")


class OfferedCapabilities:
    """The capabilities of the agent ``me``, in ``handlers``, with the ``limits`` that they may name; ``beat_now``
    triggers a heartbeat at once."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        handlers: dict[str, Handler],
        limits: Mapping[str, Limit],
        lanes: TaskStreams,
        claims: Claimer,
        beat_now: Event,
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._handlers = handlers
        self._limits = limits
        self._lanes = lanes
        self._claims = claims
        self._beat_now = beat_now
        self._beat = asyncio.Event()
        self._over = False

    def beaten(self) -> None:
        """A heartbeat has reached the server."""
        if not self._over:
            self._beat.set()
            self._beat = asyncio.Event()

    def end(self) -> None:
        """No more heartbeats will come: all waits for one end."""
        self._over = True
        self._beat.set()

    async def describe(self) -> None:
        """Write the cards of the capabilities into their hashes."""
        # Only people read them, and a full server needs its memory for agents.
        with contextlib.suppress(ServerFull):
            await self._mesh.registry.describe({name: one.card() for name, one in self._handlers.items()})

    async def limit(self, *handlers: Handler) -> None:
        """Write the limits of these capabilities into the mesh. Raises ConfigError."""
        said = {one.capability: gates_word(one.capability, one.limits, one.fair, self._limits) for one in handlers}
        named = {name for one in handlers for name in one.limits}
        if said:
            await self._mesh.limits.declare([self._limits[name] for name in sorted(named)], said)

    async def announce(self, handler: Handler) -> None:
        """Add a capability; returns when it is in the registry. Raises ConfigError when it is offered already."""
        name = handler.capability
        if name in self._handlers:
            raise ConfigError(f"agent {self._me} offers {name!r} already; withdraw it first")
        await self.limit(handler)
        for shard in range(self._mesh.keys.shards):
            await self._mesh.registry.open_streams(shard, self._lanes.of(name, shard), self._me)
        if name in self._handlers:
            raise ConfigError(f"agent {self._me} offers {name!r} already; withdraw it first")
        self._handlers[name] = handler
        await self.describe()
        self._claims.pause(self._lanes.paused | await self._mesh.registry.paused([name]))
        self._lanes.open(name)
        await self._claims.find_lanes()
        self._claims.wake()
        await self._listed(name, True)
        _log.info("agent=%s offers %s from now on", self._me, name)

    async def withdraw(self, capability: str) -> None:
        """Remove a capability; returns when its running tasks have ended and it is out of the registry.

        A withdrawal that is cancelled before that leaves it offered. Raises ConfigError when it is not offered.
        """
        if capability not in self._handlers or capability in self._lanes.closed:
            raise ConfigError(f"agent {self._me} does not offer {capability!r}; it offers {', '.join(self._handlers)}")
        if self._handlers[capability].slots:
            raise ConfigError(f"{capability!r} is a batch, which is offered as long as the agent works; pause it")
        self._lanes.close(capability)
        self._claims.wake()
        try:
            await self._emptied(capability)
        except BaseException:
            self._lanes.open(capability)
            self._claims.wake()
            raise
        del self._handlers[capability]
        await self._listed(capability, False)
        _log.info("agent=%s offers %s no more", self._me, capability)

    async def _emptied(self, capability: str) -> None:
        """Wait until no task of it is held here, nor pending with this agent in its streams: heartbeats hand back
        strays."""
        while not self._over:
            beat = self._beat
            held = [one for one in self._claims.settler.held.values() if one.capability == capability]
            running = [one.work for one in held if one.work and not one.work.done() and not one.over]
            if running:
                # Not for ever: code that was asked to stop, and goes on, is no longer waited for.
                await asyncio.wait(running, timeout=1.0)
            await self._claims.settler.flushed()
            if not any(one.capability == capability for one in self._claims.settler.held.values()):
                streams = [stream for n in range(self._mesh.keys.shards) for stream, _ in self._lanes.of(capability, n)]
                pending = [("XPENDING", stream, GROUP, "-", "+", 1, self._me) for stream in streams]
                if not any(one and not isinstance(one, Exception) for one in await self._mesh.store.commands(pending)):
                    return
            if not running:
                await beat.wait()

    async def _listed(self, capability: str, wanted: bool) -> None:
        """Wait until the registry shows the change too."""
        while not self._over:
            beat = self._beat
            self._beat_now.set()
            await beat.wait()
            said = await self._mesh.store.command("HGET", self._mesh.keys.agent(self._me), "capabilities")
            if (capability in (said or "").split()) == wanted:
                return
