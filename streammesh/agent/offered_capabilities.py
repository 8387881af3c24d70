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
from dataclasses import dataclass, field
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


@dataclass(eq=False, repr=False)
class OfferedCapabilities:
    """The capabilities that the agent ``me`` offers. Setting ``beat_now`` triggers an immediate heartbeat."""

    mesh: Mesh
    me: str
    handlers: dict[str, Handler]
    limits: Mapping[str, Limit]
    lanes: TaskStreams
    claims: Claimer
    pauses: Pauses
    beat_now: Event
    resources: Resources
    _beat: asyncio.Event = field(default_factory=asyncio.Event)
    _ended: bool = False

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
            _interface("capability", name, handler) for name, handler in self.handlers.items() if not handler.adapts
        ]
        interfaces += (_interface("workflow", workflow.stream, workflow) for workflow in workflows)
        # A hosted server may refuse every write when it is full. Descriptions must not keep an agent from starting.
        with contextlib.suppress(ServerFull):
            await self.mesh.registry.describe({name: handler.card() for name, handler in self.handlers.items()})
            await publish(self.mesh.store, self.mesh.keys, interfaces)

    async def declare(self, *handlers: Handler, workflows: Mapping[str, Workflow] | None = None) -> None:
        """Store the capabilities' limits and failure hooks, and all retentions, in the mesh. Raises ConfigError."""
        shared = SharedDeclarations(self.mesh, self.me)
        if found := await shared.gates(handlers, self.limits):
            names = {name for handler in handlers for name in handler.limits}
            # An empty word could remove the limits of an agent that is starting too.
            gates = {capability: wanted for capability, (stored, wanted) in found.items() if stored or wanted}
            await self.mesh.limits.declare([self.limits[name] for name in sorted(names)], gates)
        await Endings(self.mesh.store, self.mesh.keys).declare(await shared.endings(handlers, workflows or {}))

    async def announce(self, handler: Handler) -> None:
        """Add a capability and wait until it is in the registry. Raises ConfigError if it is already offered."""
        name = handler.capability
        if name in self.handlers:
            raise ConfigError(
                f"agent {self.me} offers {name!r} already; call agent.withdraw({name!r}) before you announce it again"
            )
        check_failure_hook(handler, self.handlers)
        if self._takes_turns(handler):
            raise ConfigError(
                f"cannot announce {name!r}, because it takes a resource with at_once or isolation; declare it before "
                "the agent starts"
            )
        await self.declare(handler)
        for shard in range(self.mesh.keys.shards):
            await self.mesh.registry.open_streams(shard, self.lanes.of(name, shard), self.me)
        if name in self.handlers:
            raise ConfigError(
                f"agent {self.me} offers {name!r} already; call agent.withdraw({name!r}) before you announce it again"
            )
        self.handlers[name] = handler
        await self.describe()
        await self.pauses.refresh()
        self.lanes.open(name)
        self.pauses.apply()
        await self.claims.find_lanes()
        self.claims.wake()
        await self._wait_for_registry(name, True)
        _log.info("agent=%s now offers %s", self.me, name)

    def _takes_turns(self, handler: Handler) -> bool:
        return any(item.at_once or item.isolated for item in self.resources.binding(handler).lifespans)

    async def withdraw(self, capability: str) -> None:
        """Remove a capability, and wait for its running tasks and the registry. Cancelling restores the capability.

        Raises ConfigError if the capability is not offered or is a batch.
        """
        if capability not in self.handlers or capability in self.lanes.closed:
            raise ConfigError(
                f"cannot withdraw the capability, because agent {self.me} does not offer {capability!r}; it offers "
                f"{', '.join(self.handlers)}"
            )
        if self.handlers[capability].slots:
            raise ConfigError(
                f"cannot withdraw {capability!r}, because it is a batch capability; pause the capability instead"
            )
        if self._takes_turns(self.handlers[capability]):
            raise ConfigError(
                f"cannot withdraw {capability!r}, because it takes a resource with at_once or isolation; pause the "
                "capability instead"
            )
        self.lanes.close(capability)
        self.claims.wake()
        try:
            await self._wait_until_drained(capability)
        except BaseException:
            self.lanes.open(capability)
            self.claims.wake()
            raise
        del self.handlers[capability]
        await self._wait_for_registry(capability, False)
        _log.info("agent=%s no longer offers %s", self.me, capability)

    async def _wait_until_drained(self, capability: str) -> None:
        """Wait until this agent holds no task of the capability. Heartbeats hand back stray pending entries."""
        while not self._ended:
            beat = self._beat
            held = [claim for claim in self.claims.settler.held.values() if claim.capability == capability]
            running = [claim.work for claim in held if claim.work and not claim.work.done() and not claim.over]
            if running:
                # Poll, so that the wait ends if a handler ignores its cancellation and is abandoned.
                await asyncio.wait(running, timeout=1.0)
            await self.claims.settler.flushed()
            if not any(claim.capability == capability for claim in self.claims.settler.held.values()):
                streams = [stream for n in range(self.mesh.keys.shards) for stream, _ in self.lanes.of(capability, n)]
                pending = [("XPENDING", stream, GROUP, "-", "+", 1, self.me) for stream in streams]
                if not any(
                    reply and not isinstance(reply, Exception) for reply in await self.mesh.store.commands(pending)
                ):
                    return
            if not running:
                await beat.wait()

    async def _wait_for_registry(self, capability: str, wanted: bool) -> None:
        """Wait until the registry reflects the change."""
        while not self._ended:
            beat = self._beat
            self.beat_now.set()
            await beat.wait()
            registered = await self.mesh.store.command("HGET", self.mesh.keys.agent(self.me), "capabilities")
            if (capability in (registered or "").split()) == wanted:
                return
