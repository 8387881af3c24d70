"""Finds archived runs for `archive ls` and `run export`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError, InvalidPayload
from streammesh.inspection.list_filters import states_of
from streammesh.inspection.paging import Query
from streammesh.inspection.runs.archive_listing import search_archive
from streammesh.inspection.runs.run_listing import FIELDS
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
    search = await search_of(mesh, filters)
    conditions, name = search.pop("conditions"), search.pop("workflow")
    states &= {RunState.FAILED} if conditions.error_type else states
    query = replace(Query.of("run", FIELDS, states, name, cursor=None, **search), conditions=conditions)
    async for run in search_archive(mesh.store.external, query, report):
        # An index yields the newest first, but has another order for runs that started together.
        if limit and len(runs) >= limit and mesh.store.external.indexed and age_order(run)[0] < age_order(runs[-1])[0]:
            break
        fields = {name: text for name, text in run.head.fields.items() if name in _LISTED or name.startswith("header.")}
        runs.append(run._replace(head=RunRecord(run.head.id, fields)))
        if limit and len(runs) > 2 * limit and not mesh.store.external.indexed:
            runs = sorted(runs, key=age_order, reverse=True)[:limit]
    return sorted(runs, key=age_order, reverse=True)[:limit], len(damaged)
