"""Finds archived runs for `archive ls` and `run export`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, InvalidPayload
from streammesh.inspection.list_filters import states_of
from streammesh.inspection.runs.archive_listing import search_archive
from streammesh.runs.archive.file_format import ArchivedHead, age_order
from streammesh.runs.record import CONTINUED, RunRecord, RunState

#: A listing keeps only these fields and the headers, so that it needs little memory for each run.
_LISTED = frozenset(("state", "capability", "version", "started_at", "finished_at", "error", "parent", "generation"))


async def archived_runs(
    mesh: Mesh, out: Output, filters: Mapping[str, Any], limit: int | None = None
) -> tuple[list[ArchivedHead], int]:
    """Return the newest ``limit`` runs that match, and the number of damaged objects, each of which is reported."""
    if mesh.store.external is None:
        raise ConfigError(
            "cannot read the archive, because no external storage is configured; set STREAMMESH_STORAGE_URL"
        )
    damaged: list[str] = []

    def report(key: str, error: InvalidPayload) -> None:
        damaged.append(key)
        out.warn(str(error))

    runs: list[ArchivedHead] = []
    wanted = set(filters["states"])
    states = wanted & {CONTINUED} | states_of(wanted - {CONTINUED} if wanted else None, RunState)
    async for run in search_archive(mesh.store.external, states, report, **await search_of(mesh, filters)):
        fields = {name: text for name, text in run.head.fields.items() if name in _LISTED or name.startswith("header.")}
        runs.append(run._replace(head=RunRecord(run.head.id, fields)))
        if limit and len(runs) > 2 * limit:
            runs = sorted(runs, key=age_order, reverse=True)[:limit]
    return sorted(runs, key=age_order, reverse=True)[:limit], len(damaged)
