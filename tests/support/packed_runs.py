"""Ways to pack journals now, and to see their stored form."""

from __future__ import annotations

from streammesh.inspection.index_sweep import sweep_indexes
from streammesh.runs.packing.packer import Packer
from streammesh.runs.packing.stored_form import packed_length
from streammesh.testing import MeshClock


async def form_of(mesh, id):
    items = await mesh.store.command("LRANGE", mesh.keys.journal(id), 0, 1)
    return "gone" if not items else "plain" if not packed_length(items[0]) else "compressed" if items[1:] else "stub"


async def sweep_after(mesh, **span):
    """Move the clock, and do what an agent would."""
    await (await MeshClock.take(mesh)).jump(**span)
    for shard in range(mesh.keys.shards):
        await sweep_indexes(mesh.store, mesh.keys, shard, 0, Packer(mesh.store, mesh.keys))
