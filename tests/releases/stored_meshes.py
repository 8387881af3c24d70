"""Meshes that the releases wrote, kept as JSON in `meshes/` so that a shallow clone can test them.

`python -m tests.releases.stored_meshes COMMIT SHARDS` records a mesh for a new release. Never record a file again.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.support.eventually import eventually_sync
from tests.support.servers import Server

HERE = Path(__file__).parent
NAMESPACE = "shop"


def unpack_release(commit: str, folder: Path) -> dict[str, str]:
    """Extract the package of a release. Returns an environment that imports it. Skips the test in a shallow clone."""
    archive = subprocess.run(["git", "archive", commit, "streammesh"], cwd=HERE.parents[1], capture_output=True)
    if archive.returncode:
        pytest.skip(f"this clone does not have the commit {commit}")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return {**os.environ, "PYTHONPATH": os.pathsep.join((str(folder), str(HERE)))}


def release_python(*arguments: str) -> list[str]:
    """A command line for a fresh interpreter. With an option, the tests do not fork one that has imported main."""
    return [sys.executable, "-P", *arguments]


def write_with_release(commit: str, folder: Path, url: str, *numbers: int) -> None:
    """Let a release fill the mesh, as `stored_writer` describes."""
    command = release_python(str(HERE / "stored_writer.py"), url, *map(str, numbers))
    subprocess.run(command, env=unpack_release(commit, folder), check=True, timeout=600)


def connect(url: str) -> Any:
    """A plain client that returns replies unparsed."""
    client = redis.Redis.from_url(url, decode_responses=True, protocol=2)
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


def restore(name: str, url: str) -> int:
    """Write a recorded mesh to Redis. Returns the time of the recording in ms."""
    recorded = json.loads((HERE / "meshes" / f"{name}.json").read_text(encoding="utf-8"))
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


def record(commit: str, shards: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        server = Server("valkey", Path(folder))
        server.start()
        try:
            write_with_release(commit, Path(folder) / "release", server.url, shards)
            wait_until_leases_expire(server.url)
            keys = dump(server.url)
            with connect(server.url) as client:
                now = int(client.execute_command("TIME")[0]) * 1000
        finally:
            server.stop()
    lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(one, separators=(',', ':'))}" for key, one in keys.items())
    # Tracebacks in error details name the folders of this machine.
    for path, short in (
        (f"{folder}/release/", ""),
        (f"{HERE}/", ""),
        (sys.base_prefix, "python"),
        (sys.prefix, "venv"),
    ):
        lines = lines.replace(path, short).replace(path.replace("/", r"\\/"), short)
    with (HERE / "meshes" / f"{commit}-{shards}.json").open("x", encoding="utf-8") as file:
        file.write(f'{{"at": {now}, "keys": {{\n{lines}\n}}}}\n')


if __name__ == "__main__":
    record(sys.argv[1], int(sys.argv[2]))
