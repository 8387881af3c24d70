"""Puts the run of a call in the shard of its key if the workflow has limits, which are counted in each shard.

A call's ID has one fixed variant for each shard, so a repeated request finds its run again. The runs of other workflows
stay spread over all shards.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

from streammesh.client.mesh import Mesh
from streammesh.wire.keys import Keys


def _in_shard(keys: Keys, id: str, shard: int) -> str:
    while keys.shard_of(id) != shard:
        id = f"r-{sha256(id.encode()).hexdigest()[:32]}"
    return id


async def started_as(mesh: Mesh, id: str, shards: Iterable[int] | None = None) -> str | None:
    """Return the variant of ``id`` that exists in one of ``shards`` (by default, in any shard)."""
    for shard in range(mesh.keys.shards) if shards is None else shards:
        if await mesh.store.command("EXISTS", mesh.keys.run(variant := _in_shard(mesh.keys, id, shard))):
            return variant
    return None


async def placed(mesh: Mesh, id: str, workflow: str, version: int, key: str, *, repeatable: bool) -> str:
    """Return the variant of ``id`` to start. ``repeatable`` means that the request has an idempotency key."""
    keys = mesh.keys
    if keys.shards == 1:
        return id
    own, home = keys.shard_of(id), keys.shard_of(key)
    name = workflow if version == 1 else f"{workflow}@{version}"
    limited = await mesh.store.command("HEXISTS", keys.limited_workflows(own), name)
    # The first request may have had another key, or the limits may have been added or removed since then.
    earlier = repeatable and await started_as(mesh, id, None if limited else {home} - {own})
    return earlier or _in_shard(keys, id, home if limited else own)
