"""Groups failed runs by workflow and cause, ignoring the numbers and IDs in their errors."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha1

from streammesh.inspection.letter_groups import generalized
from streammesh.runs.bulk_actions import belongs_to_parent
from streammesh.runs.record import RunRecord


@dataclass(frozen=True, slots=True)
class FailedRunGroup:
    """Failed runs of one workflow with the same cause, the latest failure first."""

    id: str
    workflow: str
    cause: str
    runs: tuple[RunRecord, ...]

    @property
    def children(self) -> int:
        """The number of runs that a bulk retry leaves to their parents."""
        return sum(map(belongs_to_parent, self.runs))


def cause_of_run(run: RunRecord) -> str:
    return generalized(run.fields.get("error", ""))


def group_id_of(run: RunRecord) -> str:
    """Return an ID that depends only on the workflow and the cause."""
    return sha1(f"{run.workflow} {cause_of_run(run)}".encode(errors="replace")).hexdigest()[:12]


def grouped_runs(runs: Iterable[RunRecord]) -> list[FailedRunGroup]:
    """Group failed runs. The largest group comes first."""
    groups: dict[str, list[RunRecord]] = {}
    for run in sorted(runs, key=lambda run: run.fields.get("finished_at", ""), reverse=True):
        groups.setdefault(group_id_of(run), []).append(run)
    found = [FailedRunGroup(id, same[0].workflow, cause_of_run(same[0]), tuple(same)) for id, same in groups.items()]
    return sorted(found, key=lambda group: -len(group.runs))
