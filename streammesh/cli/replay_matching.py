"""The checks and reports of `run replay`, which groups the findings of many runs by file and line."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import click

from streammesh.cli.exit_codes import Ended, Missing
from streammesh.cli.output import Output
from streammesh.cli.run_filters import search_of
from streammesh.client.mesh import Mesh
from streammesh.errors import Forbidden, MeshError, RunNotFound, StorageUnavailable, StoreUnavailable
from streammesh.inspection.list_filters import states_of
from streammesh.runs.encrypted_values import is_unchecked
from streammesh.runs.engine.journal_records import ACCEPT_OFFER
from streammesh.runs.record import RunState
from streammesh.runs.release_check import (
    ReleaseCheck,
    StoredRun,
    edits_of,
    exported_run,
    read_run,
    stored_run,
    unchecked_warning,
)
from streammesh.runs.replay import Replay, journals_of
from streammesh.text.commands import command_line

#: The number of journals that are read concurrently, and of run IDs that are printed for each mismatch.
BATCH_SIZE, SHOWN_IDS = 20, 5


@dataclass
class _Findings:
    #: By location, and by whether the change can be accepted: the first error and the IDs of the runs.
    mismatches: dict[tuple[str, bool], tuple[str, list[str]]] = field(default_factory=dict)
    #: By location and effect: the IDs of the runs that continue with an edit.
    edits: dict[tuple[str, str], list[str]] = field(default_factory=dict)

    def add(self, check: ReleaseCheck, run: StoredRun) -> None:
        verdict = check.verdict(run)
        for where, error in verdict.mismatches.items():
            own, any_run = (command_line("run resume --accept-changes", id) for id in (run.id, "ID"))
            general = error.replace(own, any_run)
            self.mismatches.setdefault((where, ACCEPT_OFFER in error), (general, []))[1].append(run.id)
        for edit in verdict.edits:
            self.edits.setdefault(edit, []).append(run.id)


async def replay_matching(
    mesh: Mesh,
    out: Output,
    check: ReleaseCheck,
    *,
    states: tuple[str, ...],
    **filters: Any,
) -> None:
    """Replay the runs that match the filters. Raises Ended if one does not match the code."""
    workflow = filters["workflow"]
    pages = mesh.runlist.every(states_of(states or "open", RunState), **await search_of(mesh, filters))
    listed = [(head.id, head.workflow) async for page in pages for head in page]
    # Other apps serve the workflows that this one does not know, unless the filter names one.
    names = {known.name for known in check.workflows.values()}
    ids = [id for id, name in listed if workflow or name in names]
    skipped = Counter(name for _, name in listed if not workflow and name not in names)
    findings = _Findings()
    unreadable: dict[str, str] = {}
    checked = encrypted_unchecked = 0
    hidden = out.quiet or not sys.stderr.isatty()
    with click.progressbar(length=len(ids), label="replaying", show_pos=True, file=sys.stderr, hidden=hidden) as bar:
        for start in range(0, len(ids), BATCH_SIZE):
            for run in await asyncio.gather(*(_read(mesh, id, unreadable) for id in ids[start : start + BATCH_SIZE])):
                if run is not None:
                    checked += 1
                    encrypted_unchecked += is_unchecked(run.records)
                    findings.add(check, run)
                bar.update(1)
    if not listed:
        out.warn(f"no run of the mesh {mesh.namespace!r} at {mesh.store.where} matches; check --url and --namespace")
    _report(out, check, checked, encrypted_unchecked, skipped, findings, unreadable)


def runs_in_file(text: str, id: str | None) -> list[StoredRun]:
    """Parse a journal or an export. ``id`` names the run of a journal, and selects runs from an export."""
    runs = []
    for head, records in journals_of(text):
        if head is None:
            runs.append(exported_run(records, id))
        elif id in (None, head.id):
            runs.append(stored_run(head, records))
    if not runs:
        raise Missing(f"the export has no run {id}; check the run ID, or omit it to replay every run in the file")
    return runs


def replay_exported(out: Output, runs: list[StoredRun], check: ReleaseCheck) -> None:
    """Replay the runs of an export. Raises Ended if one does not match the code."""
    names = {known.name for known in check.workflows.values()}
    skipped = Counter(run.records[0]["workflow"] for run in runs if run.records[0]["workflow"] not in names)
    findings = _Findings()
    known = [run for run in runs if run.records[0]["workflow"] in names]
    for run in known:
        findings.add(check, run)
    _report(out, check, len(known), sum(is_unchecked(run.records) for run in known), skipped, findings, {})


def report_match(out: Output, label: str, run: StoredRun, report: Replay, encrypted_unchecked: bool) -> None:
    """Describe a single run that matches the code."""
    edits = edits_of(run, report)
    if out.json:
        out.object(
            {
                "run": label,
                "ok": True,
                "records": report.records,
                "ended": report.ended or None,
                "asks": report.asks,
                "remark": report.remark or None,
                **({"edits": [{"where": where, "effect": effect} for where, effect in edits]} if edits else {}),
                **({"encrypted_unchecked": 1} if encrypted_unchecked else {}),
            }
        )
        return
    for where, effect in edits:
        out.line(f"{where}: {effect}")
    waits = f"continues with {', '.join(report.asks)}" if report.asks else "waits"
    next_action = f"ends as {report.ended}" if report.ended else waits
    out.line(f"{label} matches: {report.records} records, and the code {next_action}")
    if report.remark:
        out.note(report.remark)


async def _read(mesh: Mesh, id: str, unreadable: dict[str, str]) -> StoredRun | None:
    try:
        return await read_run(mesh.journal, id)
    except RunNotFound:
        return None  # It expired after it was listed.
    except MeshError as error:
        if isinstance(error, Forbidden | StoreUnavailable) and not isinstance(error, StorageUnavailable):
            raise
        unreadable[id] = str(error)
        return None


def _report(
    out: Output,
    check: ReleaseCheck,
    checked: int,
    encrypted_unchecked: int,
    skipped: Counter[str],
    findings: _Findings,
    unreadable: dict[str, str],
) -> None:
    """``encrypted_unchecked`` counts the replayed runs whose encrypted values this process has no key for."""
    ordered = sorted(findings.mismatches.items(), key=lambda group: -len(group[1][1]))
    edits = sorted(findings.edits.items(), key=lambda group: -len(group[1]))
    failed = len({id for _, (_, ids) in ordered for id in ids})
    unserved = skipped.total() if check.fails_on_skipped else 0
    empty = check.fails_on_skipped and not checked
    if out.json:
        mismatches = [{"where": where, "error": error, "runs": ids} for (where, _), (error, ids) in ordered]
        counts = {"ok": not (failed or unreadable or unserved or empty), "checked": checked, "skipped": dict(skipped)}
        tolerated = [{"where": where, "effect": effect, "runs": ids} for (where, effect), ids in edits]
        notes = {"edits": tolerated, "unreadable": unreadable, "encrypted_unchecked": encrypted_unchecked}
        out.object({**counts, "mismatches": mismatches, **{name: note for name, note in notes.items() if note}})
    else:
        for (where, effect), ids in edits:
            out.line(f"{where}: in {len(ids)} {'run' if len(ids) == 1 else 'runs'}, {effect}")
        for (where, _), (error, ids) in ordered:
            more = f" and {len(ids) - SHOWN_IDS} more" if len(ids) > SHOWN_IDS else ""
            out.line(f"{where}: {' '.join(ids[:SHOWN_IDS])}{more}")
            out.line(f"  {error}")
        if not failed:
            out.line(f"{checked} of {checked} runs match the code" if checked else "no run was checked")
    if encrypted_unchecked:
        out.warn(unchecked_warning(encrypted_unchecked))
    if skipped:
        out.warn(f"skipped {skipped.total()} runs of workflows that this app lacks: {', '.join(sorted(skipped))}")
    for id, error in unreadable.items():
        out.warn(f"run {id} was not checked: {error}")
    if failed:
        raise Ended(f"{failed} of {checked} runs do not match the code; see the mismatches above", 1)
    if unreadable:
        raise Ended(
            f"{len(unreadable)} of {checked + len(unreadable)} runs could not be read; see the warnings above", 1
        )
    if unserved:
        raise Ended(f"the app cannot continue {unserved} runs; keep their workflows until those runs have ended", 1)
    if empty:
        raise Ended("no run was checked, which fails with --fail-on-skipped", 1)
