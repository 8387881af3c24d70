"""Whether a server can do what a mesh needs, by what its INFO and its first refusal say."""

from __future__ import annotations

import re
from collections.abc import Mapping

from streammesh.errors import ConfigError, ServerUnfit
from streammesh.wire.durability import Durability

__all__ = ["check_fit", "doubts", "inability"]


#: Servers that speak the protocol of Redis, and run scripts otherwise: field of INFO -> name.
_OTHERS = {"dragonfly_version": "Dragonfly", "garnet_version": "Garnet", "kvrocks_version": "Kvrocks"}

#: How a server refuses any script of the mesh -> why it does.
_UNABLE = {
    r"unknown command.*eval": "it runs no Lua scripts (Valkey has them in a module since 9.1: load it)",
    r"shebang|near '#'": "it does not know the first line of the scripts, `#!lua flags=…`",
    r"undeclared key": "its scripts reach no keys but those that a call names",
}


def inability(said: str) -> str:
    """Why the server can run no script of the mesh, where its refusal says that; else ''."""
    return next((why for words, why in _UNABLE.items() if re.search(words, said, re.IGNORECASE)), "")


def check_fit(
    where: str, info: Mapping[str, str], level: Durability, *, unsafe: bool, looking: bool, alone: bool
) -> None:
    """Raise ServerUnfit for a server that would lose work, or cannot do it; ``alone``: the URL is that of a single
    server. Raises ConfigError where it does not know the mesh's ``level`` of durability."""
    version = info.get("valkey_version") or info.get("redis_version", "0")
    mode = info.get("server_mode") or info.get("redis_mode")
    if other := next((name for name in _OTHERS if name in info), ""):
        raise ServerUnfit(
            f"the server at {where} is {_OTHERS[other]} {info[other]}, which does not run scripts as Redis does; Redis "
            "7.0 or Valkey 8 is needed"
        )
    if int(info.get("redis_version", "0").split(".")[0]) < 7:
        raise ServerUnfit(f"the server at {where} is version {version}; Redis 7.0 or Valkey 8 is needed")
    if mode == "sentinel":
        raise ServerUnfit(
            f"the server at {where} is a sentinel, and holds no data; give it as redis+sentinel://host:26379/service"
        )
    if mode == "cluster" and alone:
        raise ServerUnfit(
            f"the server at {where} is a node of a Redis Cluster, and holds a part of the keys; give it as "
            "redis+cluster://host:port"
        )
    if info.get("role") == "slave" and not looking:
        raise ServerUnfit(f"the server at {where} is a read-only replica; give the URL of its primary")
    policy = info.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and not unsafe:
        raise ServerUnfit(
            f"the server at {where} has maxmemory-policy {policy}: when memory runs out it would silently "
            "delete tasks; run CONFIG SET maxmemory-policy noeviction, or on a hosted server choose noeviction in the "
            "provider's settings (parameter group, eviction policy). "
            "STREAMMESH_UNSAFE=1 or unsafe=True accepts the risk"
        )
    if level.disk and level.replicas and _redis(info) < (7, 2, 0):
        raise ConfigError(
            f"durability={level.name} is refused: the server at {where} is version {version}, and WAITAOF came with "
            "Redis 7.2"
        )


def doubts(info: Mapping[str, str], level: Durability) -> list[tuple[str, str]]:
    """Known mistakes of this very version that concern a mesh, each with its cure."""
    version = info.get("valkey_version") or info.get("redis_version", "0")
    found = []
    cluster = (info.get("server_mode") or info.get("redis_mode")) == "cluster"
    if cluster and "valkey_version" not in info and (7, 2, 0) <= _redis(info) < (7, 2, 7):
        text = f"Redis {version} may crash when a slot moves while agents read from it"
        found.append((text, "upgrade to Redis 7.2.7 or newer before you move slots"))
    # Redis 7.2 and 8 wait for the disk; 7.4 and Valkey answer before.
    lies = "valkey_version" in info or (7, 4, 0) <= _redis(info) < (8, 0, 0)
    if lies and level.disk and level.replicas:
        text = f"version {version} says up to a second too soon that a write is on a disk with appendfsync everysec"
        found.append((text, "CONFIG SET appendfsync always on the replicas, too"))
    return found


def _redis(info: Mapping[str, str]) -> tuple[int, ...]:
    """The version as Redis counts."""
    return tuple(map(int, re.findall(r"\d+", info.get("redis_version", "0"))[:3]))
