"""Ends the retention of records, and finds the large values that are left."""

from __future__ import annotations

from functools import partial
from typing import Any

from streammesh import Mesh
from tests.support.eventually import eventually


async def remaining(mesh: Mesh) -> list[str]:
    """Sweep every value now. Return the keys and objects that are left."""
    left = []
    for shard in range(mesh.keys.shards):
        index = mesh.keys.values(shard)
        # An agent's sweep may take a value first, and still be deleting it. The second pass finishes that.
        for _ in range(2):
            for id in await mesh.store.command("ZRANGE", index, 0, -1):
                await mesh.store.command("ZADD", index, "XX", 0, id)
            await mesh.queue.values.sweep(shard)
        left += await keys_of(mesh, shard, "large:~*")
    if mesh.store.external is not None:
        left += [found.key async for found in mesh.store.external.list("values")]
    return left


async def keys_of(mesh: Mesh, shard: int, pattern: str) -> list[str]:
    prefix = mesh.keys.prefix(shard)
    return list(await mesh.store.command("EVAL", "return redis.call('KEYS', ARGV[1])", 1, prefix, prefix + pattern))


async def expire(mesh: Mesh, *patterns: str) -> None:
    """End the retention of the matching keys, which must get one. With a storage, a run is archived first."""

    async def expires(key: str) -> bool:
        return bool(await mesh.store.command("PTTL", key) != -1)

    for shard in range(mesh.keys.shards):
        for key in [key for pattern in patterns for key in await keys_of(mesh, shard, pattern)]:
            await eventually(partial(expires, key), timeout=120)
            await mesh.store.command("DEL", key)


async def reaches(handle: Any, state: str) -> Any:
    async def check() -> Any:
        head = await handle.head()
        return head if head.state == state else None

    return await eventually(check)
