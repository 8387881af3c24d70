"""The servers of a mesh as one client reaches them: how connections are made, and which server holds a key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from streammesh.errors import StoreUnavailable
from streammesh.store.connections import Connections, connections_for
from streammesh.store.fork_and_loop_guard import ProcessGuard
from streammesh.store.topology.primaries import Primaries
from streammesh.store.topology.topology_url import Address


class Servers:
    """The servers at ``url``. A command without a key goes to the one that holds ``prefix``, that of shard 0.

    ``on_switch`` is called when some connections may lead to a server that is no longer the one to ask.
    """

    def __init__(self, url: str, prefix: str, on_switch: Callable[[], Awaitable[None]]) -> None:
        self.prefix = prefix
        self.on_switch = on_switch
        #: Server -> when the youngest connection was made that it refused to serve, because it is no primary.
        self.left: dict[Address | None, float] = {}
        self.closed = False
        #: The process and loop of the first call: no other process or loop can use the connections.
        self.home: ProcessGuard | None = None
        #: Which server is the primary of a key; None where there is but one server.
        self.primaries: Primaries | None = None
        self.connections: Connections
        self.use(url)

    def use(self, url: str) -> None:
        """Make new connections to ``url`` from now on."""
        self.connections = connections_for(url)
        topology = self.connections.topology
        if topology is not None:
            asked = connections_for(url, asking=True)
            self.primaries = Primaries(
                topology, lambda to: asked.asynchronous("topology", to), self.connections.where, self.on_switch
            )

    def check(self) -> None:
        """Raise StoreUnavailable once they are closed, and ConfigError in another process or loop."""
        if self.closed:
            raise StoreUnavailable(f"the connection to {self.connections.where} was closed; open the mesh again")
        if self.home is None:
            self.home = ProcessGuard()
        self.home.check()

    def owner(self, key: str | None) -> Address | None:
        """The server that holds ``key``; None where there is but one, or none is known yet. From any thread."""
        return self.primaries.owner(key or self.prefix) if self.primaries else None

    def all(self) -> list[Address | None]:
        """Every primary that is known; [None] for a single server."""
        return list(self.primaries.all()) if self.primaries else [None]

    async def close(self) -> None:
        if self.primaries is not None:
            await self.primaries.close()


def key_in(words: Sequence[Any]) -> str | None:
    """The first key of a command: every key of a mesh begins with its hash tag."""
    if str(words[0]).startswith("EVAL"):
        return str(words[3]) if int(words[2]) else None
    return next((word for word in words if isinstance(word, str) and word.startswith("{")), None)
