"""Puts the run of a call in the shard of its key if the mesh has limits on runs, which each shard counts.

That applies to every workflow, because any run can start a limited child, which inherits its key and its shard.
Without such limits, runs stay spread over all shards. A call's ID has one fixed variant for each shard, so a repeated
request finds its run again.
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


async def placed(mesh: Mesh, id: str, key: str, *, custom_key: bool, repeatable: bool) -> str:
    """Return the variant of ``id`` to start.

    A ``custom_key`` comes from a template. It always selects the shard, even before an agent has declared its limits.
    ``repeatable`` means that the request has an idempotency key.
    """
    keys = mesh.keys
    if keys.shards == 1:
        return id
    own, home = keys.shard_of(id), keys.shard_of(key)
    limited = custom_key or await mesh.store.command("EXISTS", keys.limited_workflows(own))
    # The first request may have had another key, or the limits may have been added or removed since then.
    earlier = repeatable and await started_as(mesh, id, None if limited else {home} - {own})
    return earlier or _in_shard(keys, id, home if limited else own)
