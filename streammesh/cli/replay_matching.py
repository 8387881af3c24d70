"""`run replay` with a filter: checks all matching runs, and groups their mismatches by file and line."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Mapping
from typing import Any

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.client.mesh import Mesh
from streammesh.errors import RunNotFound
from streammesh.inspection.list_filters import states_of
from streammesh.runs.record import RunState
from streammesh.runs.release_check import StoredRun, mismatch, read_run
from streammesh.runs.workflow import Workflow

#: The number of journals that are read concurrently, and of run IDs that are printed for each mismatch.
BATCH_SIZE, SHOWN_IDS = 20, 5


async def replay_matching(
    mesh: Mesh,
    out: Output,
    workflows: Mapping[str, Workflow],
    prefixes: bool,
    *,
    states: tuple[str, ...],
    **filters: Any,
) -> None:
    """Replay the runs that match the filters. Raises Ended if one does not match the code."""
    workflow = filters["workflow"]
    pages = mesh.runlist.every(states_of(states or "open", RunState), **await search_of(mesh, filters))
    listed = [(head.id, head.workflow) async for page in pages for head in page]
    # Other apps serve the workflows that this one does not know, unless the filter names one.
    names = {known.name for known in workflows.values()}
    ids = [id for id, name in listed if workflow or name in names]
    skipped = Counter(name for _, name in listed if not workflow and name not in names)
    groups: dict[str, tuple[str, list[str]]] = {}
    checked = 0
    hidden = out.quiet or not sys.stderr.isatty()
    with click.progressbar(length=len(ids), label="replaying", show_pos=True, file=sys.stderr, hidden=hidden) as bar:
        for start in range(0, len(ids), BATCH_SIZE):
            for run in await asyncio.gather(*(_read(mesh, id) for id in ids[start : start + BATCH_SIZE])):
                checked += run is not None
                if run is not None and (found := mismatch(run, workflows, prefixes=prefixes)):
                    groups.setdefault(found[0], (found[1], []))[1].append(run.id)
                bar.update(1)
    _report(out, checked, skipped, groups)


async def _read(mesh: Mesh, id: str) -> StoredRun | None:
    try:
        return await read_run(mesh.journal, id)
    except RunNotFound:
        return None  # It expired after it was listed.


def _report(out: Output, checked: int, skipped: Counter[str], groups: dict[str, tuple[str, list[str]]]) -> None:
    ordered = sorted(groups.items(), key=lambda group: -len(group[1][1]))
    failed = sum(len(ids) for _, ids in groups.values())
    if out.json:
        mismatches = [{"where": where, "error": error, "runs": ids} for where, (error, ids) in ordered]
        out.object({"ok": not failed, "checked": checked, "skipped": dict(skipped), "mismatches": mismatches})
    else:
        for where, (error, ids) in ordered:
            more = f" and {len(ids) - SHOWN_IDS} more" if len(ids) > SHOWN_IDS else ""
            out.line(f"{where}: {' '.join(ids[:SHOWN_IDS])}{more}")
            out.line(f"  {error}")
        if not failed:
            out.line(f"{checked} of {checked} runs match the code")
    if skipped:
        out.warn(f"skipped {skipped.total()} runs of workflows that this app lacks: {', '.join(sorted(skipped))}")
    if failed:
        raise Ended(f"{failed} of {checked} runs do not match the code", 1)
