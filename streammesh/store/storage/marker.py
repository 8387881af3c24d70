"""The marker that ties a storage to one mesh, and to the Redis server that holds that mesh."""

from __future__ import annotations

import json
import re
import socket
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Self

from streammesh.errors import MeshError
from streammesh.store.store import Store

#: How many addresses of its Redis a marker remembers.
MAX_ADDRESSES = 20
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_LOCAL = re.compile(r"(unix|memory)://|\w+://localhost[:/]")


@dataclass(frozen=True, slots=True)
class RedisServer:
    """The Redis database that this process uses, as far as it can be told from a copy."""

    #: The configured URL, without credentials and options.
    address: str
    #: Changes with every restart and failover.
    id: str
    #: The server's replication ID, and that of the primary from which it took over.
    replication: str
    promoted_from: str

    @classmethod
    async def of(cls, store: Store, url: str) -> Self:
        """Describe the server of the first shard. ``url`` is the configured URL, with its secrets masked."""
        database = store.servers.connections.database
        address = re.sub(r"//.*@", "//", url).partition("?")[0].removesuffix("/").removesuffix(f"/{database}")
        address = re.sub(r"//(127\.0\.0\.1|\[::1\])", "//localhost", address)
        address += f"/{database}" if store.is_real_server else ""
        # A read-only user may lack the permission for INFO, and some hosted servers omit these fields.
        sections = [("INFO", "server"), ("INFO", "replication")] if store.is_real_server else []
        texts = [reply for reply in await store.commands(sections, strict=False) if isinstance(reply, str)]
        info = dict(re.findall(r"^(\w+):(\S+)", "\n".join(texts), re.MULTILINE))
        run, current, earlier = (
            f"{info[name]}/{database}" if info.get(name, "").strip("0") else ""
            for name in ("run_id", "master_replid", "master_replid2")
        )
        return cls(address, run or address, current, earlier)

    @property
    def host(self) -> str:
        """Identifies this machine if the address is only meaningful on this machine. Otherwise it is ''."""
        if not _LOCAL.match(self.address):
            return ""
        try:
            # A cloned machine keeps its name.
            return f"{socket.gethostname()} {BOOT_ID.read_text(encoding='ascii').strip()}"
        except OSError:
            return socket.gethostname()


@dataclass(frozen=True, slots=True)
class Marker:
    """The content of the object `mesh.json`."""

    #: The mesh's random identity, which is also stored in Redis.
    mesh: str
    #: The `RedisServer.id` and `RedisServer.replication` of the server that may archive and delete.
    server: str
    replication: str = ""
    #: The addresses at which the mesh's agents have reached that server or its predecessors.
    addresses: list[str] = field(default_factory=list)
    #: The `RedisServer.host` if that server and all its agents are on one machine, or else ''.
    host: str = ""

    @classmethod
    def new(cls, mesh: str, server: RedisServer) -> Self:
        return cls(mesh, server.id, server.replication, [server.address], server.host)

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Raises MeshError if the marker is damaged. Fields that later releases add are ignored."""
        try:
            found = json.loads(data)
            marker = cls(**{known.name: found[known.name] for known in fields(cls)})
            texts = (marker.mesh, marker.server, marker.replication, marker.host, *marker.addresses)
            if marker.mesh and marker.addresses and all(isinstance(text, str) for text in texts):
                return marker
        except (ValueError, KeyError, TypeError):
            pass
        raise MeshError("the marker is damaged")

    def encode(self) -> bytes:
        return json.dumps(asdict(self), indent=2).encode() + b"\n"

    def owned_by(self, server: RedisServer) -> Self:
        addresses = self.addresses if server.address in self.addresses else [*self.addresses, server.address]
        moved_in = self.server != server.id and all(map(_LOCAL.match, addresses))
        return replace(
            self,
            server=server.id,
            replication=server.replication,
            addresses=addresses[-MAX_ADDRESSES:],
            host=server.host if moved_in or self.host == server.host else "",
        )

    def was_replaced_in_place_by(self, server: RedisServer) -> bool:
        """Whether ``server`` has the owner's port or socket on the owner's machine, so that the owner must be gone."""
        return bool(self.host) and self.host == server.host and server.address in self.addresses

    def may_have_been_replaced_by(self, server: RedisServer) -> bool:
        """Whether ``server`` looks like the restarted owner, or is or was its replica. A copy can look the same."""
        replicated = bool(self.replication) and self.replication in (server.replication, server.promoted_from)
        return replicated or server.address in self.addresses
