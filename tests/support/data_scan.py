"""Reads everything that a mesh has stored, so that tests can search it or compare it.

    found = await places_with("ada", mesh)

Redis is read with a plain client, so the scan covers every key of every server, whatever the product knows about it.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import redis

from streammesh import Mesh

#: A key or object, and the field, member or entry within it.
Place = tuple[str, str]


async def stored_data(mesh: Mesh) -> dict[Place, str]:
    """Return the text at each place in Redis and in the external storage. Compressed values are unpacked."""
    data = await asyncio.to_thread(_redis_data, mesh.url)
    if (storage := mesh.store.external) is None:
        return data
    if storage.url.startswith("file://"):
        return data | await asyncio.to_thread(_directory_data, Path(unquote(storage.url.removeprefix("file://"))))
    for folder in ("runs", "values"):
        async for found in storage.list(folder):
            data[f"storage {found.key}", ""] = _unpacked(await storage.get(found.key) or b"")
    return data


async def places_with(marker: str, mesh: Mesh) -> dict[Place, str]:
    """Return the text at each place whose name or content has ``marker``."""
    data = await stored_data(mesh)
    return {place: text for place, text in data.items() if any(marker in part for part in (*place, text))}


def _redis_data(url: str) -> dict[Place, str]:
    cluster = re.fullmatch(r"redis\+cluster://([^/?]+).*", url)
    data: dict[Place, str] = {}
    for server in [f"redis://{node}" for node in cluster[1].split(",")] if cluster else [url]:
        with redis.Redis.from_url(server, protocol=2) as client:
            client.response_callbacks.clear()
            for key in client.execute_command("KEYS", "*"):
                data |= {(_text(key), part): text for part, text in _parts(client.execute_command, key).items()}
    return data


def _parts(read: Callable[..., Any], key: bytes) -> dict[str, str]:
    match read("TYPE", key):
        case b"hash":
            flat = read("HGETALL", key)
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            if key.endswith(b":pieces"):
                return {"": _unpacked(b"".join(fields[number] for number in sorted(fields, key=int)))}
            return {_text(name): _text(value) for name, value in fields.items()}
        case b"stream":
            entries = read("XRANGE", key, "-", "+")
            return {"": ""} | {_text(entry): _text(b" ".join(flat)) for entry, flat in entries}
        case b"list":
            return {_text(item): "" for item in read("LRANGE", key, 0, -1)}
        case b"set":
            return {_text(member): "" for member in read("SMEMBERS", key)}
        case b"zset":
            return {_text(member): "" for member in read("ZRANGE", key, 0, -1)}
        case b"string":
            return {"": _text(read("GET", key) or b"")}
        case b"none":
            return {}
        case other:
            raise AssertionError(f"the key {key!r} has the unknown type {other!r}")


def _directory_data(root: Path) -> dict[Place, str]:
    """Read every file, including temporary ones. An empty folder counts too, because its name has a run ID."""
    data = {}
    for path in root.rglob("*"):
        try:
            data[f"storage {path.relative_to(root)}", ""] = "" if path.is_dir() else _unpacked(path.read_bytes())
        except FileNotFoundError:
            continue
    return data


def _unpacked(data: bytes) -> str:
    """Decompress gzip data as far as it goes, because an unfinished upload is a trace too."""
    return _text(zlib.decompressobj(31).decompress(data) if data.startswith(b"\x1f\x8b") else data)


def _text(data: bytes) -> str:
    return data.decode(errors="replace")
