"""Writes, dumps and restores the meshes of releases. `record.py` keeps the dumps in the folders here."""

from __future__ import annotations

import gzip
import json
import subprocess
from pathlib import Path
from typing import Any

import redis

from tests.releases.release_code import HERE, release_python, unpack_release
from tests.support.eventually import eventually_sync

NAMESPACE = "shop"


def write_with_release(commit: str, folder: Path, url: str, *numbers: int) -> None:
    """Let a release fill the mesh, as `stored_writer` describes."""
    command = release_python(str(HERE / "stored_writer.py"), url, *map(str, numbers))
    subprocess.run(command, env=unpack_release(commit, folder), check=True, timeout=600)


def connect(url: str) -> Any:
    """A plain client that returns replies unparsed. A packed journal is not valid UTF-8."""
    client = redis.Redis.from_url(url, decode_responses=True, encoding_errors="surrogateescape", protocol=2)
    client.response_callbacks.clear()
    return client


def dump(url: str) -> dict[str, Any]:
    """Every key with its type and value, whether it expires, and the groups and pending entries of a stream."""
    reads = {
        "string": ("GET",),
        "hash": ("HGETALL",),
        "list": ("LRANGE", 0, -1),
        "set": ("SMEMBERS",),
        "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
        "stream": ("XRANGE", "-", "+"),
    }
    found: dict[str, Any] = {}
    with connect(url) as client:
        ask = client.execute_command
        for key in sorted(ask("KEYS", "*")):
            kind = ask("TYPE", key)
            if kind == "none":
                continue
            value = ask(reads[kind][0], key, *reads[kind][1:])
            value = _pairs(value) if kind in ("hash", "zset") else sorted(value) if kind == "set" else value
            found[key] = {"type": kind, "expires": ask("PTTL", key) > 0, "value": value}
            if kind == "stream":
                found[key]["last"] = _pairs(ask("XINFO", "STREAM", key))["last-generated-id"]
                found[key]["groups"] = {
                    group["name"]: {
                        "delivered": group["last-delivered-id"],
                        "pending": {one[0]: one[1] for one in ask("XPENDING", key, group["name"], "-", "+", 1000)},
                    }
                    for group in map(_pairs, ask("XINFO", "GROUPS", key))
                }
    return found


def recordings(folder: str) -> list[str]:
    return sorted(path.name.partition(".")[0] for path in (HERE / folder).glob("*.json*"))


def load(folder: str, name: str) -> dict[str, Any]:
    [path] = (HERE / folder).glob(f"{name}.json*")
    return json.loads(gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes())


def restore(name: str, url: str, folder: str = "meshes") -> int:
    """Write a recorded mesh to Redis. Returns the time of the recording in ms."""
    recorded = load(folder, name)
    with connect(url) as client, client.pipeline(transaction=False) as pipeline:
        for key, stored in recorded["keys"].items():
            for command in _writes(key, stored):
                pipeline.execute_command(*command)
        pipeline.execute()
    return int(recorded["at"])


def _writes(key: str, stored: dict[str, Any]) -> list[tuple[Any, ...]]:
    kind, value = stored["type"], stored["value"]
    commands: list[tuple[Any, ...]]
    if kind == "stream":
        commands = [("XADD", key, entry, *fields) for entry, fields in value]
        for name, group in stored["groups"].items():
            commands.append(("XGROUP", "CREATE", key, name, group["delivered"], "MKSTREAM"))
            for entry, consumer in group["pending"].items():
                commands.append(("XCLAIM", key, name, consumer, 0, entry, "FORCE", "IDLE", 60_000))
        if stored["last"] != "0-0":
            commands.append(("XSETID", key, stored["last"]))
    elif kind == "hash":
        commands = [("HSET", key, *(word for pair in value.items() for word in pair))]
    elif kind == "zset":
        commands = [("ZADD", key, *(word for member, score in value.items() for word in (score, member)))]
    else:
        commands = [("SET", key, value) if kind == "string" else ("SADD" if kind == "set" else "RPUSH", key, *value)]
    return [*commands, ("EXPIRE", key, 3600)] if stored["expires"] else commands


def _pairs(flat: list[Any]) -> dict[str, Any]:
    return dict(sorted(zip(flat[::2], flat[1::2], strict=True)))


def wait_until_leases_expire(url: str) -> None:
    with connect(url) as client:
        eventually_sync(lambda: not client.execute_command("KEYS", f"{{{NAMESPACE}}}:agent:*"))
