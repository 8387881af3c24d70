"""Replays stored runs against the code that is about to be released."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

from streammesh.errors import MeshError, RunNotFound
from streammesh.runs.data_loss import DroppedValue
from streammesh.runs.engine.journal_records import Record
from streammesh.runs.record import RunRecord
from streammesh.runs.replay import Replay, replay, replay_every_prefix
from streammesh.runs.run_store import Journal
from streammesh.runs.workflow import Workflow
from streammesh.runtime.encryption_keys import FILE_VARIABLE, VARIABLE

#: Mismatch messages end with the file and line in brackets.
_LOCATION = re.compile(r"\[([^\[\]]+:\d+[^\[\]]*)\]\Z")


class StoredRun(NamedTuple):
    """A run's journal and, if the run is open, the position where it last became idle."""

    id: str
    records: list[Record]
    rested: str

    @property
    def workflow(self) -> str:
        """The workflow's name, with its version unless that is 1."""
        first = self.records[0]
        return first["workflow"] if first["version"] == 1 else f"{first['workflow']}@{first['version']}"


async def read_run(journal: Journal, id: str) -> StoredRun:
    """Read what a replay of the run ``id`` needs. Raises RunNotFound."""
    head, records = await journal.whole(id)
    if not records:
        raise RunNotFound(f"cannot replay run {id}, because its journal has expired or was deleted")
    return stored_run(head, records)


def stored_run(head: RunRecord, records: list[Record]) -> StoredRun:
    """Combine a run's record and its journal for a replay."""
    if head.headers:
        # Earlier releases stored headers only in the run's record.
        records[0]["headers"] = head.headers
    return StoredRun(head.id, records, head.fields.get("rested", "") if records[-1]["what"] != "end" else "")


def exported_run(records: list[Record], id: str | None = None) -> StoredRun:
    """Read a history, which has the `replay_facts` unless it is from before release 0.9."""
    rested = records[-1].get("rested", "") if records[-1]["what"] != "end" else ""
    return StoredRun(id or records[0].get("id", ""), records, rested)


class RunVerdict(NamedTuple):
    """By location: why a release cannot continue a run or would lose its data, and its tolerated edits."""

    mismatches: dict[str, str]
    edits: list[tuple[str, str]]


class ReleaseCheck(NamedTuple):
    """The workflows of a release, and the options of `run replay`."""

    workflows: Mapping[str, Workflow]
    prefixes: bool = False
    allowed_drops: Collection[str] = ()
    fails_on_skipped: bool = False

    def replay(self, run: StoredRun) -> Replay:
        """Replay a run whose workflow the release has, and keep the losses that are not allowed. Raises MeshError."""
        report = (replay_every_prefix if self.prefixes else replay)(
            self.workflows[run.workflow], run.records, id=run.id or None, rested=run.rested, find_losses=True
        )
        return replace(report, losses=tuple(loss for loss in report.losses if not loss.is_allowed(self.allowed_drops)))

    def verdict(self, run: StoredRun) -> RunVerdict:
        """Check a run of any workflow."""
        if run.workflow not in self.workflows:
            return RunVerdict({run.workflow: "the code no longer has this version of the workflow"}, [])
        try:
            report = self.replay(run)
        except MeshError as error:
            found = _LOCATION.search(str(error))
            return RunVerdict(
                {found[1]: str(error)[: found.start()].rstrip()} if found else {run.workflow: str(error)}, []
            )
        return RunVerdict(
            {f"{run.workflow} {loss.field}": advice_on(loss) for loss in report.losses}, edits_of(run, report)
        )


def edits_of(run: StoredRun, report: Replay) -> list[tuple[str, str]]:
    """Return the location and the effect of each edit that a replay has tolerated."""
    return [(where.strip(" []") or run.workflow, effect) for where, effect in report.edits]


def unchecked_warning(count: int) -> str:
    """Say that the check could not look inside the encrypted values of ``count`` runs."""
    return (
        f"the encrypted values of {count} {'run' if count == 1 else 'runs'} were not checked, because this process has "
        f"no encryption key; set {VARIABLE} or {FILE_VARIABLE}"
    )


def advice_on(loss: DroppedValue) -> str:
    """Describe a loss, and the option that accepts it."""
    return f"{loss.problem}, or accept the loss with --allow-drop {shlex.quote(loss.field)}"
