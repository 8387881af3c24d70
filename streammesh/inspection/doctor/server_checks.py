"""Checks of the Redis server and this process for `streammesh doctor`. Only a test confirmation writes a key."""

from __future__ import annotations

import platform
import statistics
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from importlib import metadata
from typing import Literal

from streammesh.errors import ConfigError, Forbidden, MeshError
from streammesh.inspection.replicas import replicas_in_sync
from streammesh.inspection.server_memory import FULL_SHARE, ServerMemory, memory_text
from streammesh.store.redis_py_versions import MAJOR_VERSIONS
from streammesh.store.server_fitness import known_bugs
from streammesh.store.store import Store
from streammesh.store.topology.topology_url import Address
from streammesh.text.commands import command_line
from streammesh.wire.keys import Keys

Verdict = Literal["ok", "note", "fault"]

#: The settings that are checked if the server allows `CONFIG GET`.
SETTINGS = (
    "appendfsync",
    "timeout",
    "maxclients",
    "maxmemory-clients",
)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. A `note` is informational and a `fault` needs fixing. `cure` suggests the fix."""

    subject: str
    verdict: Verdict
    text: str
    cure: str = ""


def examine_client() -> list[Finding]:
    """Check the Python version and the installed libraries."""
    found = [Finding("python", "ok", platform.python_version())]
    client = metadata.version("redis")
    major = int(client.split(".")[0])
    found.append(
        Finding("redis-py", "ok", client)
        if major in MAJOR_VERSIONS
        else Finding("redis-py", "fault", f"{client} is not tested", "pip install 'redis[hiredis]>=5.2.1,<9'")
    )
    for name, verdict, if_missing, cure in (
        ("hiredis", "note", "not installed: replies are parsed in Python, several times slower", "pip install hiredis"),
        (
            "uvloop",
            "ok",
            "not installed: agents use the default asyncio loop",
            "pip install '/path/to/streammesh[fast]'",
        ),
    ):
        try:
            found.append(Finding(name, "ok", metadata.version(name)))
        except metadata.PackageNotFoundError:
            found.append(Finding(name, "note" if verdict == "note" else "ok", if_missing, cure))
    return found


async def examine_server(store: Store, keys: Keys | None = None, *, brief: bool = False) -> list[Finding]:
    """Check each server's version, role, memory, durability, connections, clock and latency.

    `brief` skips the clock and latency, and reads settings only if `INFO` suggests a problem. With the
    `keys` of a mesh, each of its primaries must confirm a write.
    """
    if not store.is_real_server:
        return [Finding("server", "note", f"{store.where} exists only in this process", "use it only for tests")]
    found: list[Finding] = []
    servers = await store.server_info()
    # The verdict on a server without an append-only file depends on whether CONFIG is available.
    unsure = any(info.get("aof_enabled") != "1" or _evicts(info) for info in servers.values())
    settings = {} if brief and not unsure else await store.settings(*SETTINGS)
    # A user that may not confirm writes gets no test write.
    unconfirmable = [] if brief else await _confirmations(store)
    for server, info in servers.items():
        config = settings.get(store.server_name(server), {})
        found += _version(info, store.server_name(server), alone=server is None)
        found += [
            Finding("version", "fault", text, cure) for text, cure in known_bugs(info, store.confirmations.default)
        ]
        found += [*_memory(info, config), *_durability(info, config), *_clients(info, config)]
        found += await _replicas(store, None if unconfirmable else keys, server, info)
        found += [] if brief else await _default_user(store, server, info)
    if store.waits_by_default(servers.values()):
        found += await _default_failover_risk(store, servers.values(), brief)
    else:
        found += _failover_risk(store, servers.values())
    return found if brief else [*found, *unconfirmable, *await _clock(store)]


def _evicts(info: dict[str, str]) -> bool:
    return info.get("maxmemory_policy", "noeviction") != "noeviction"


def how_to_set(config: dict[str, str], name: str, value: str) -> str:
    """Describe how to change a setting. `config` is empty if CONFIG is unavailable, as on most hosted servers."""
    if config:
        return f"CONFIG SET {name} {value}"
    return f"set {name} to {value} in your provider's settings (parameter group), or in the server's configuration file"


async def _confirmations(store: Store) -> list[Finding]:
    """Check that the servers can confirm the URL's durability level."""
    try:
        await store.confirmations.effective_level(store.confirmations.default)
    except Forbidden as error:
        # Read-only users need no WAIT.
        return [Finding("durability", "note", str(error), "check again with the URL of an agent")]
    except ConfigError as error:
        return [Finding("durability", "fault", str(error), "see the message")]
    return []


def _version(info: dict[str, str], where: str, *, alone: bool) -> Iterator[Finding]:
    product = "valkey" if "valkey_version" in info else "redis"
    version = info.get("valkey_version") or info.get("redis_version", "0")
    minimum = 8 if product == "valkey" else 7
    text = f"{product} {version} at {where}"
    text += "" if alone else ", one of several primaries"
    yield (
        Finding("server", "ok", text)
        if int(version.split(".")[0]) >= minimum
        else Finding("server", "fault", f"{text} is too old", "upgrade to Redis 7.0 or Valkey 8, or newer")
    )
    if "role" not in info:
        yield Finding("role", "note", "unknown: the server does not report whether it is a primary")
    elif info["role"] != "master":
        yield Finding(
            "role", "fault", f"the server is a {info.get('role')} and rejects writes", "use the primary's URL"
        )
    if info.get("loading", "0") != "0":
        yield Finding("loading", "fault", "the server is still loading its data", "wait until it is done")


def _memory(info: dict[str, str], config: dict[str, str]) -> Iterator[Finding]:
    policy, fix = info.get("maxmemory_policy"), how_to_set(config, "maxmemory-policy", "noeviction")
    if policy is None:
        yield Finding("eviction", "note", "unknown: the server does not report its eviction policy", fix)
    elif policy == "noeviction":
        yield Finding("eviction", "ok", "noeviction: accepted tasks are never dropped")
    else:
        text = f"maxmemory-policy {policy} silently deletes tasks when memory runs out"
        yield Finding("eviction", "fault", text, fix)
    yield _memory_use(ServerMemory.of("", info), config)
    if config.get("maxmemory-clients", "0") not in ("0", ""):
        yield Finding(
            "client eviction",
            "note",
            f"maxmemory-clients {config['maxmemory-clients']}: the server may disconnect agents to save memory",
            "CONFIG SET maxmemory-clients 0",
        )


def _memory_use(memory: ServerMemory, config: dict[str, str]) -> Finding:
    watch = "watch memory use in your provider's console"
    if memory.used is None:
        return Finding("memory", "note", "unknown: the server does not report its memory use", watch)
    used = memory_text(memory.used)
    if memory.limit is None:
        return Finding("memory", "note", f"{used} used of an unknown limit: the server hides maxmemory", watch)
    if memory.share is None:
        text = f"{used} used, no limit: the server is killed if the machine runs out of memory"
        if config:
            return Finding("memory", "note", text, "CONFIG SET maxmemory to the amount that the machine can spare")
        text += ", unless a provider has a hidden limit"
        return Finding("memory", "note", text, how_to_set(config, "maxmemory", "a limit"))
    verdict: Verdict = "fault" if memory.share > FULL_SHARE else "note" if memory.high else "ok"
    cure = f"free finished work with {command_line('prune')}, finish or remove waiting work, or raise maxmemory"
    text = f"{used} of {memory_text(memory.limit)} used ({memory.share:.0%})"
    return Finding("memory", verdict, text, cure if memory.high else "")


def _durability(info: dict[str, str], config: dict[str, str]) -> Iterator[Finding]:
    if "aof_enabled" not in info:
        text = "unknown: the server does not report whether it writes to disk"
        yield Finding("durability", "note", text, "check persistence and replication in your provider's settings")
    elif info["aof_enabled"] != "1":
        replicated = info.get("connected_slaves", "0") != "0"
        text = "no append-only file: " + (
            "the data survives only while a replica does"
            if replicated
            else "a server crash loses all writes since the last snapshot"
        )
        fix = "" if replicated else "turn on persistence (appendonly) or add a replica in your provider's settings"
        if config:
            fix = "CONFIG SET appendonly yes, and add it to the server's configuration file"
        # A provider may hide its replicas, too.
        is_alone = not replicated and (bool(config) or "connected_slaves" in info)
        yield Finding("durability", "fault" if is_alone else "note", text, fix)
    else:
        sync = config.get("appendfsync", "")
        levels: dict[str, tuple[Verdict, str, str]] = {
            "": (
                "note",
                "append-only file, fsync policy unknown: check the provider's settings for everysec or always",
                "",
            ),
            "always": ("ok", "append-only file, fsync always: an accepted task survives a power cut", ""),
            "everysec": ("ok", "append-only file, fsync every second: a power cut may lose the last second", ""),
            "no": (
                "note",
                "append-only file, fsync left to the kernel: a power cut may lose half a minute",
                "CONFIG SET appendfsync everysec",
            ),
        }
        verdict, text, cure = levels.get(sync, ("note", f"appendfsync {sync}", ""))
        yield Finding("durability", verdict, text, cure)
    for field, what in (
        ("aof_last_write_status", "write to the append-only file"),
        ("rdb_last_bgsave_status", "snapshot"),
    ):
        if info.get(field, "ok") != "ok":
            yield Finding(
                "disk",
                "fault",
                f"the last {what} failed, so the server rejects writes (MISCONF)",
                "free disk space on the server and check its log; writes resume automatically",
            )


async def _replicas(store: Store, keys: Keys | None, server: Address | None, info: dict[str, str]) -> list[Finding]:
    """Check that enough replicas are connected for the durability level, and that they confirm a write."""
    wanted, count = store.confirmations.default, replicas_in_sync(info)
    if not wanted.replicas:
        return [Finding("replicas", "ok", f"{count} connected")] if count else []
    prefixes = [keys.prefix(shard) for shard in range(keys.shards)] if keys else []
    state, unknown = f"{count} connected", ""
    if prefix := next((prefix for prefix in prefixes if store.servers.owner(prefix) == server), None):
        try:
            confirming = await store.confirming_replicas(prefix)
            count, state = (
                confirming,
                f"{info.get('connected_slaves', 'some')} connected, {confirming} confirmed a write",
            )
        except MeshError as error:
            unknown = f"{state}, but a test write failed: {error}"
    if count is None:
        return [Finding("replicas", "note", "unknown: the server does not report its replicas")]
    if count >= wanted.replicas:
        retry = "check again with the URL of an agent"
        return [Finding("replicas", "note", unknown, retry) if unknown else Finding("replicas", "ok", state)]
    if 0 < wanted.majority <= count:
        effect = "work continues, but another failure can stop it"
    else:
        effect = "no work starts, and " * store.confirmations.waits + "calls raise Unconfirmed"
    cure = "reconnect the missing replicas"
    if int(info.get("connected_slaves", 0)) > count:
        cure = "check each replica's log: it may be frozen or still syncing" + ", or lack appendonly yes" * wanted.disk
    where = f" at {store.server_name(server)}" if len(store.servers.all()) > 1 else ""
    text = f"{state}{where}, and durability={wanted.name} needs {wanted.replicas}: {effect}"
    return [Finding("replicas", "fault", text, cure)]


async def _default_failover_risk(store: Store, servers: Iterable[dict[str, str]], brief: bool) -> list[Finding]:
    counts = [replicas_in_sync(info) for info in servers]
    if None in counts:
        return [Finding("failover", "note", "work does not wait for replicas, because the server does not report them")]
    if not all(counts):
        text = "a primary has no replica in sync, so its work continues without waiting for one"
        return [Finding("failover", "note", text, "start or reconnect a replica")]
    if not brief and any(isinstance(reply, Exception) for reply in (await store.ask_each("WAIT", 0, 1)).values()):
        text = "the server rejects WAIT for this user, so a failover can lose its writes"
        return [Finding("failover", "note", text, "allow WAIT, or check again with the URL of an agent")]
    return [Finding("failover", "ok", "with this URL, work waits for the replicas that are up")]


def _failover_risk(store: Store, servers: Iterable[dict[str, str]]) -> list[Finding]:
    """If there are replicas, say what a failover can do to agents that have this URL."""
    wanted, waits = store.confirmations.default, store.confirmations.waits
    count = max([wanted.replicas, *(int(info.get("connected_slaves", 0)) for info in servers)])
    if not count:
        return []
    level = "majority" if count > 1 else "replicas"
    cure = f"if that must not happen, put durability={level}:{count}&unconfirmed=wait in every URL"
    cure += ", or remove the level" * (store.servers.primaries is not None)
    if not (waits and wanted.replicas):
        text = "with this URL, agents act on writes that no replica has, so a failover can repeat finished work"
    elif wanted.replicas < count:
        text = f"writes wait for {wanted.replicas} of {count} replicas, so promoting another can repeat finished work"
    elif wanted.majority:
        return [Finding("failover", "ok", "with this URL, work waits for every replica, or a majority if one is down")]
    else:
        hint = f"; durability=majority:{count} also works while a server is down" * (count > 1 and not wanted.disk)
        return [Finding("failover", "ok", f"with this URL, work waits until every replica has its cause{hint}")]
    return [Finding("failover", "note", text, cure)]


def _clients(info: dict[str, str], config: dict[str, str]) -> Iterator[Finding]:
    connected, maximum = info.get("connected_clients"), config.get("maxclients") or info.get("maxclients")
    nearly_full = bool(connected and maximum and int(connected) > 0.8 * int(maximum))
    yield Finding(
        "clients",
        "note" if nearly_full or not (connected and maximum) else "ok",
        f"{connected or 'unknown'} of {maximum or 'unknown'} connections",
        "raise maxclients, or choose a plan with more connections" if nearly_full else "",
    )
    if config.get("timeout", "0") not in ("0", ""):
        yield Finding(
            "idle timeout",
            "note",
            f"the server closes idle connections after {config['timeout']} s, which forces agents to reconnect",
            "CONFIG SET timeout 0",
        )


async def _default_user(store: Store, server: Address | None, info: dict[str, str]) -> list[Finding]:
    """Log one connection out, and see whether it still works. No role may read the ACL, and CONFIG does not show it."""
    if info.get("tcp_port") == "0":
        return []
    link = store.link("doctor")
    link.server, connected_at = server, None
    try:
        await store.command("RESET", link=link, patient=False)
        connected_at = link.since
        await store.command("DBSIZE", link=link, patient=False)
    except MeshError as error:
        if connected_at is not None and isinstance(error, ConfigError):
            return []  # The server asks for a password, or the default user has no permissions.
        connected_at = None
    finally:
        await store.drop(link)
    # A new connection would have logged in again.
    if link.since != connected_at:
        text = f"unknown: the default user of {store.server_name(server)} could not be checked"
        return [Finding("access", "note", text, "check that it has a password, or is turned off")]
    text = (
        f"the default user of {store.server_name(server)} has no password, so anyone who can reach the port has access"
    )
    return [Finding("access", "note", text, "ACL SETUSER default '>PASSWORD', and save the users")]


async def _clock(store: Store) -> list[Finding]:
    trips, offsets = [], []
    for _ in range(11):
        sent, started = time.time(), time.perf_counter()
        seconds, micros = await store.command("TIME")
        trip = time.perf_counter() - started
        trips.append(trip)
        offsets.append(int(seconds) + int(micros) / 1e6 - (sent + trip / 2))
    trip, offset = statistics.median(trips), statistics.median(offsets)
    far = abs(offset) > 1.0
    slow = trip > 0.01
    return [
        Finding(
            "clock",
            "note" if far else "ok",
            f"the server's clock is {abs(offset):.3f} s {'ahead' if offset > 0 else 'behind'}",
            "synchronize the clocks with NTP; --at and at= use the server's clock" if far else "",
        ),
        Finding(
            "latency",
            "note" if slow else "ok",
            f"{trip * 1000:.2f} ms round trip",
            "move agents closer to the server" if slow else "",
        ),
    ]
