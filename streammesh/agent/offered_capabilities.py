"""Registers a running agent's capabilities, and adds and removes them at run time.

Withdrawal has three phases: stop claiming and reassign addressed tasks, finish running tasks, and update the registry.
Queued tasks remain for other agents.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
from collections.abc import Iterable, Mapping
from threading import Event

from streammesh.agent.claiming.claimer import Claimer
from streammesh.agent.claiming.pauses import Pauses
from streammesh.agent.claiming.streams import TaskStreams
from streammesh.agent.shared_declarations import SharedDeclarations
from streammesh.client.mesh import Mesh
from streammesh.declarations.input_schema import accepted_schema, input_schema, output_schema
from streammesh.errors import ConfigError, ServerFull
from streammesh.handlers.handler import Handler, check_failure_hook
from streammesh.handlers.lifespan import Resources
from streammesh.limits.limit import Limit
from streammesh.registry.interfaces import Interface, Kind, publish
from streammesh.runs.workflow import Workflow
from streammesh.tasks.endings import Endings
from streammesh.wire.keys import GROUP

_log = logging.getLogger("streammesh.agent")


def _interface(kind: Kind, name: str, declared: Handler | Workflow) -> Interface:
    function, takes = declared.function, declared.takes
    # The annotation describes a different value if `result=` combines the chunks, or if the handler is a batch.
    combined = isinstance(declared, Handler) and (declared.result is not None or declared.slots > 0)
    output = None if combined else output_schema(function)
    return Interface(
        kind,
        name,
        input_schema(function, takes),
        inspect.getdoc(function) or "",
        takes.usage(),
        output,
        accepted=accepted_schema(function, takes),
    )


class OfferedCapabilities:
    """The capabilities that the agent ``me`` offers. Setting ``beat_now`` triggers an immediate heartbeat."""

    def __init__(
        self,
        mesh: Mesh,
        me: str,
        handlers: dict[str, Handler],
        limits: Mapping[str, Limit],
        lanes: TaskStreams,
        claims: Claimer,
        pauses: Pauses,
        beat_now: Event,
        resources: Resources,
    ) -> None:
        self._resources = resources
        self._mesh = mesh
        self._me = me
        self._handlers = handlers
        self._limits = limits
        self._lanes = lanes
        self._claims = claims
        self.pauses = pauses
        self._beat_now = beat_now
        self._beat = asyncio.Event()
        self._ended = False

    def on_heartbeat(self) -> None:
        """Wake the callers that are waiting for a heartbeat."""
        if not self._ended:
            self._beat.set()
            self._beat = asyncio.Event()

    def end(self) -> None:
        """Release all waiters, because no more heartbeats will come."""
        self._ended = True
        self._beat.set()

    async def describe(self, workflows: Iterable[Workflow] = ()) -> None:
        """Publish the descriptions and schemas of the capabilities and of ``workflows``."""
        interfaces = [
            _interface("capability", name, handler) for name, handler in self._handlers.items() if not handler.adapts
        ]
        interfaces += (_interface("workflow", workflow.stream, workflow) for workflow in workflows)
        # A hosted server may refuse every write when it is full. Descriptions must not keep an agent from starting.
        with contextlib.suppress(ServerFull):
            await self._mesh.registry.describe({name: handler.card() for name, handler in self._handlers.items()})
            await publish(self._mesh.store, self._mesh.keys, interfaces)

    async def declare(self, *handlers: Handler, workflows: Mapping[str, Workflow] | None = None) -> None:
        """Store the capabilities' limits and failure hooks, and all retentions, in the mesh. Raises ConfigError."""
        shared = SharedDeclarations(self._mesh, self._me)
        if found := await shared.gates(handlers, self._limits):
            names = {name for handler in handlers for name in handler.limits}
            # An empty word could remove the limits of an agent that is starting too.
            gates = {capability: wanted for capability, (stored, wanted) in found.items() if stored or wanted}
            await self._mesh.limits.declare([self._limits[name] for name in sorted(names)], gates)
        await Endings(self._mesh.store, self._mesh.keys).declare(await shared.endings(handlers, workflows or {}))

    async def announce(self, handler: Handler) -> None:
        """Add a capability and wait until it is in the registry. Raises ConfigError if it is already offered."""
        name = handler.capability
        if name in self._handlers:
            raise ConfigError(
                f"agent {self._me} offers {name!r} already; call agent.withdraw({name!r}) before you announce it again"
            )
        check_failure_hook(handler, self._handlers)
        if self._takes_turns(handler):
            raise ConfigError(
                f"cannot announce {name!r}, because it takes a resource with at_once or isolation; declare it before "
                "the agent starts"
            )
        await self.declare(handler)
        for shard in range(self._mesh.keys.shards):
            await self._mesh.registry.open_streams(shard, self._lanes.of(name, shard), self._me)
        if name in self._handlers:
            raise ConfigError(
                f"agent {self._me} offers {name!r} already; call agent.withdraw({name!r}) before you announce it again"
            )
        self._handlers[name] = handler
        await self.describe()
        await self.pauses.refresh()
        self._lanes.open(name)
        self.pauses.apply()
        await self._claims.find_lanes()
        self._claims.wake()
        await self._wait_for_registry(name, True)
        _log.info("agent=%s now offers %s", self._me, name)

    def _takes_turns(self, handler: Handler) -> bool:
        return any(item.at_once or item.isolated for item in self._resources.binding(handler).lifespans)

    async def withdraw(self, capability: str) -> None:
        """Remove a capability, and wait for its running tasks and the registry. Cancelling restores the capability.

        Raises ConfigError if the capability is not offered or is a batch.
        """
        if capability not in self._handlers or capability in self._lanes.closed:
            raise ConfigError(
                f"cannot withdraw the capability, because agent {self._me} does not offer {capability!r}; it offers "
                f"{', '.join(self._handlers)}"
            )
        if self._handlers[capability].slots:
            raise ConfigError(
                f"cannot withdraw {capability!r}, because it is a batch capability; pause the capability instead"
            )
        if self._takes_turns(self._handlers[capability]):
            raise ConfigError(
                f"cannot withdraw {capability!r}, because it takes a resource with at_once or isolation; pause the "
                "capability instead"
            )
        self._lanes.close(capability)
        self._claims.wake()
        try:
            await self._wait_until_drained(capability)
        except BaseException:
            self._lanes.open(capability)
            self._claims.wake()
            raise
        del self._handlers[capability]
        await self._wait_for_registry(capability, False)
        _log.info("agent=%s no longer offers %s", self._me, capability)

    async def _wait_until_drained(self, capability: str) -> None:
        """Wait until this agent holds no task of the capability. Heartbeats hand back stray pending entries."""
        while not self._ended:
            beat = self._beat
            held = [claim for claim in self._claims.settler.held.values() if claim.capability == capability]
            running = [claim.work for claim in held if claim.work and not claim.work.done() and not claim.over]
            if running:
                # Poll, so that the wait ends if a handler ignores its cancellation and is abandoned.
                await asyncio.wait(running, timeout=1.0)
            await self._claims.settler.flushed()
            if not any(claim.capability == capability for claim in self._claims.settler.held.values()):
                streams = [stream for n in range(self._mesh.keys.shards) for stream, _ in self._lanes.of(capability, n)]
                pending = [("XPENDING", stream, GROUP, "-", "+", 1, self._me) for stream in streams]
                if not any(
                    reply and not isinstance(reply, Exception) for reply in await self._mesh.store.commands(pending)
                ):
                    return
            if not running:
                await beat.wait()

    async def _wait_for_registry(self, capability: str, wanted: bool) -> None:
        """Wait until the registry reflects the change."""
        while not self._ended:
            beat = self._beat
            self._beat_now.set()
            await beat.wait()
            registered = await self._mesh.store.command("HGET", self._mesh.keys.agent(self._me), "capabilities")
            if (capability in (registered or "").split()) == wanted:
                return
