"""Computes the IDs that a run's commands create."""

from __future__ import annotations

from streammesh import Mesh
from streammesh.runs.child_ids import child_id
from streammesh.runs.engine.earlier_calls import StartedIds
from streammesh.runs.engine.journal_records import kind_of


async def made(mesh: Mesh, run: str, path: str) -> str:
    """The ID of the task, vote, auction or child that the run's current generation creates at ``path``."""
    records = await mesh.run(run).history()
    first = records[0]
    for index, record in reversed([*enumerate(records)]):
        if record.get("path") == path and kind_of(record) in ("call", "child"):
            return StartedIds(run, records).of(index, record)
    return child_id(run, path, first["life"], first.get("generation", 0))
