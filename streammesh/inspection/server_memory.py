"""Reads the memory use and limit of the servers that hold a mesh."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from streammesh.errors import ConfigError
from streammesh.store.lenient_replies import whole
from streammesh.store.store import Store
from streammesh.wire.keys import Keys

#: Above these shares of its limit, a server deserves a warning, and counts as full.
HIGH_SHARE, FULL_SHARE = 0.8, 0.95


@dataclass(frozen=True, slots=True)
class ServerMemory:
    """One primary's memory in bytes, including the data of other meshes and applications.

    `used` and `limit` are None if the server hides them. A `limit` of 0 means that there is none. `compact` tells
    whether its version has the smaller hash tables of Valkey 8.1 and Redis 8.2.
    """

    name: str
    used: int | None
    limit: int | None
    shards: tuple[int, ...] = ()
    compact: bool = False

    @classmethod
    def of(cls, name: str, info: Mapping[str, str], shards: tuple[int, ...] = ()) -> Self:
        """Parse the server's INFO fields."""
        # Redis does not count its AOF and replica buffers toward the limit.
        buffers = whole(info.get("mem_not_counted_for_evict"))
        used = max(0, whole(info["used_memory"]) - buffers) if "used_memory" in info else None
        limit = whole(info["maxmemory"]) if "maxmemory" in info else None
        version = [*map(whole, (info.get("valkey_version") or info.get("redis_version", "")).split("."))]
        return cls(name, used, limit, shards, version >= ([8, 1] if "valkey_version" in info else [8, 2]))

    @property
    def share(self) -> float | None:
        """The used part of the limit, which can exceed 1. None without a known limit."""
        return self.used / self.limit if self.used is not None and self.limit else None

    @property
    def high(self) -> bool:
        return (self.share or 0) > HIGH_SHARE


async def read_server_memory(store: Store, keys: Keys) -> list[ServerMemory]:
    """Read each primary that holds a shard. The list is empty for fakeredis, and for a user who may not run INFO."""
    try:
        servers = await store.server_info()
    except ConfigError:
        return []
    owners = [store.servers.owner(keys.prefix(shard)) for shard in range(keys.shards)]
    return [
        ServerMemory.of(store.server_name(server), info, tuple(n for n, owner in enumerate(owners) if owner == server))
        for server, info in servers.items()
        if server in owners
    ]


def fullest(servers: list[ServerMemory]) -> ServerMemory | None:
    """Return the server that is closest to its limit, among those that report their use."""
    known = [server for server in servers if server.used is not None]
    return max(known, key=lambda server: (server.share or 0, server.used or 0), default=None)


def memory_text(size: float) -> str:
    """Format bytes in powers of 1,024, as `maxmemory` and `INFO` do."""
    power = sum(size >= 999.5 * 1024**n for n in range(4))
    size, unit = size / 1024**power, ("B", "KiB", "MiB", "GiB", "TiB")[power]
    return f"{size:.1f} {unit}".replace(".0 ", " ") if size < 9.95 else f"{size:.0f} {unit}"
