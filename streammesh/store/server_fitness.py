"""Checks whether a server can run a mesh, based on its INFO output and script errors."""

from __future__ import annotations

import re
from collections.abc import Mapping

from streammesh.errors import ConfigError, ServerUnfit
from streammesh.wire.durability import Durability

#: INFO field -> name, for servers that use the Redis protocol but run scripts differently.
_INCOMPATIBLE_SERVERS = {"dragonfly_version": "Dragonfly", "garnet_version": "Garnet", "kvrocks_version": "Kvrocks"}

#: Error pattern -> why the server cannot run any of the scripts.
_SCRIPT_ERRORS = {
    r"unknown command.*eval": "it does not support Lua scripts (on Valkey 9.1 or newer, load the Lua module)",
    r"shebang|near '#'": "it does not support the script header `#!lua flags=…`",
    r"undeclared key": "it does not let scripts access undeclared keys",
}


def script_incompatibility(message: str) -> str:
    """Return why the server cannot run scripts, if its error message shows that. Otherwise return ''."""
    return next(
        (reason for pattern, reason in _SCRIPT_ERRORS.items() if re.search(pattern, message, re.IGNORECASE)), ""
    )


def check_fit(
    where: str, info: Mapping[str, str], level: Durability, *, unsafe: bool, looking: bool, alone: bool
) -> None:
    """Raise ServerUnfit if the server is incompatible or could lose work, or ConfigError if it cannot offer ``level``.

    ``alone`` is True if the URL names a single server.
    """
    version = info.get("valkey_version") or info.get("redis_version", "0")
    mode = info.get("server_mode") or info.get("redis_mode")
    scheme = "rediss" if where.startswith("rediss") else "redis"
    if other := next((name for name in _INCOMPATIBLE_SERVERS if name in info), ""):
        raise ServerUnfit(
            f"the server at {where} is {_INCOMPATIBLE_SERVERS[other]} {info[other]}, which does not run scripts "
            "as Redis does; Redis 7.0 or Valkey 8 is needed"
        )
    if int(info.get("redis_version", "0").split(".")[0]) < 7:
        raise ServerUnfit(f"the server at {where} is version {version}; Redis 7.0 or Valkey 8 is needed")
    if mode == "sentinel":
        raise ServerUnfit(
            f"the server at {where} is a sentinel and holds no data; use {scheme}+sentinel://host:26379/service"
        )
    if mode == "cluster" and alone:
        raise ServerUnfit(
            f"the server at {where} is a node of a Redis Cluster and holds only some of the keys; use "
            f"{scheme}+cluster://host:port"
        )
    if info.get("role") == "slave" and not looking:
        raise ServerUnfit(f"the server at {where} is a read-only replica; use the URL of its primary")
    policy = info.get("maxmemory_policy", "noeviction")
    if policy != "noeviction" and not unsafe:
        raise ServerUnfit(
            f"the server at {where} has maxmemory-policy {policy}, so it would silently delete tasks when memory runs "
            "out; run CONFIG SET maxmemory-policy noeviction. On a hosted server, choose noeviction in the "
            "provider's settings, such as the parameter group on AWS. To accept the risk, set STREAMMESH_UNSAFE=1 or "
            "pass unsafe=True"
        )
    if level.disk and level.replicas and _redis_version(info) < (7, 2, 0):
        raise ConfigError(
            f"durability={level.name} is unavailable: the server at {where} is version {version}, and WAITAOF needs "
            "Redis 7.2; upgrade Redis, or choose another durability level"
        )


def known_bugs(info: Mapping[str, str], level: Durability) -> list[tuple[str, str]]:
    """Return (problem, fix) for each known bug of this server version that affects a mesh."""
    version = info.get("valkey_version") or info.get("redis_version", "0")
    found = []
    cluster = (info.get("server_mode") or info.get("redis_mode")) == "cluster"
    if cluster and "valkey_version" not in info and (7, 2, 0) <= _redis_version(info) < (7, 2, 7):
        text = f"Redis {version} may crash when a slot moves while agents read from it"
        found.append((text, "upgrade to Redis 7.2.7 or newer before you move slots"))
    # Redis 7.2 and 8 wait for the fsync. Redis 7.4 and Valkey reply before it.
    confirms_early = "valkey_version" in info or (7, 4, 0) <= _redis_version(info) < (8, 0, 0)
    if confirms_early and level.disk and level.replicas:
        text = f"version {version} confirms disk writes up to a second too soon with appendfsync everysec"
        found.append((text, "CONFIG SET appendfsync always on the replicas, too"))
    return found


def _redis_version(info: Mapping[str, str]) -> tuple[int, ...]:
    """Return the Redis version that the server reports compatibility with."""
    return tuple(map(int, re.findall(r"\d+", info.get("redis_version", "0"))[:3]))
