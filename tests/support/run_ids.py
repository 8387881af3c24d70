"""Computes the IDs that a run's commands create."""

from __future__ import annotations

from streammesh import Mesh
from streammesh.runs.child_ids import child_id


async def made(mesh: Mesh, run: str, path: str) -> str:
    """The ID of the task, vote, auction or child that the run's current generation creates at ``path``."""
    first = (await mesh.run(run).history())[0]
    return child_id(run, path, first["life"], first.get("generation", 0))
