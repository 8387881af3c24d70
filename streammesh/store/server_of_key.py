"""Tracks how a client connects to a mesh's servers and which server holds each key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from streammesh.errors import StoreUnavailable
from streammesh.store.connections import Connections, connections_for
from streammesh.store.fork_and_loop_guard import ProcessGuard
from streammesh.store.topology.primaries import Primaries
from streammesh.store.topology.topology_url import Address


class Servers:
    """The servers at ``url``. A command without a key goes to the server that holds ``prefix``, which is shard 0.

    ``on_switch`` is called when a failover or slot migration may have made connections stale.
    """

    def __init__(self, url: str, prefix: str, on_switch: Callable[[], Awaitable[None]]) -> None:
        self.prefix = prefix
        self.on_switch = on_switch
        #: Server -> creation time of the newest connection on which it turned out not to be a primary.
        self.demoted_at: dict[Address | None, float] = {}
        self.closed = False
        #: The process and event loop of the first call. Only they can use the connections.
        self.process_guard: ProcessGuard | None = None
        #: None for a single server.
        self.primaries: Primaries | None = None
        self.connections: Connections
        #: With `primaries`, connects to the servers that report them.
        self.discovery: Connections
        self.use(url)

    def use(self, url: str) -> None:
        """Use ``url`` for all new connections."""
        self.connections = connections_for(url)
        topology = self.connections.topology
        if topology is not None:
            discovery = self.discovery = connections_for(url, asking=True)
            self.primaries = Primaries(
                topology, lambda to: discovery.asynchronous("topology", to), self.connections.where, self.on_switch
            )

    def check(self) -> None:
        """Raise StoreUnavailable after closing, or ConfigError in another process or event loop."""
        if self.closed:
            raise StoreUnavailable(f"the connection to {self.connections.where} was closed; open the mesh again")
        if self.process_guard is None:
            self.process_guard = ProcessGuard()
        self.process_guard.check()

    def owner(self, key: str | None) -> Address | None:
        """Return the server that holds ``key``, or None for a single or still unknown server. Thread-safe."""
        return self.primaries.owner(key or self.prefix) if self.primaries else None

    def all(self) -> list[Address | None]:
        """Return all known primaries, or [None] for a single server."""
        return list(self.primaries.all()) if self.primaries else [None]

    async def close(self) -> None:
        if self.primaries is not None:
            await self.primaries.close()


def key_in(command: Sequence[Any]) -> str | None:
    """Return a command's first key. Mesh keys are recognized by their leading hash tag."""
    if str(command[0]).startswith("EVAL"):
        return str(command[3]) if int(command[2]) else None
    return next((arg for arg in command if isinstance(arg, str) and arg.startswith("{")), None)
