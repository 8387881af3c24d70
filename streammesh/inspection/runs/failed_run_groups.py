"""Groups failed runs by root cause, ignoring the numbers and IDs in their errors."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from streammesh.inspection.letter_groups import digest_of, generalized
from streammesh.runs.bulk_actions import belongs_to_parent
from streammesh.runs.record import RunRecord

#: Steps, children and task groups put these prefixes before an error.
_WRAPPERS = r"(?:StepFailed: |ExceptionGroup: unhandled errors in a TaskGroup \(\d+ sub-exceptions?\): )*"
_NEXT_MEMBER = re.compile(r"; (?:[A-Z]\w*: |and \d+ more)")


@dataclass(frozen=True, slots=True)
class FailedRunGroup:
    """Failed runs with the same root cause, the latest failure first."""

    id: str
    cause: str
    runs: tuple[RunRecord, ...]

    @property
    def title(self) -> str:
        """The cause, after the class names that its text lacks."""
        kinds = {run.fields.get("cause_type", "") for run in self.runs} - {"", "Reject"}
        names = ", ".join(sorted(kind for kind in kinds if not self.cause.startswith(generalized(kind))))
        return f"{names}: {self.cause}" if names else self.cause

    @property
    def workflows(self) -> list[tuple[str, int]]:
        """The number of runs of each workflow, the largest first."""
        return Counter(run.workflow for run in self.runs).most_common()

    @property
    def children(self) -> int:
        """The number of runs that a bulk retry leaves to their parents."""
        return sum(map(belongs_to_parent, self.runs))


def root_error(error: str) -> str:
    """Return the error that a run's error wraps. For a task group, that is its first error."""
    root = re.sub(f"^{_WRAPPERS}", "", error)
    return _NEXT_MEMBER.split(root)[0] if "ExceptionGroup" in error.removesuffix(root) else root


def cause_of_run(run: RunRecord) -> str:
    return generalized(root_error(run.fields.get("error", "")))


def group_id_of(run: RunRecord) -> str:
    """Return the ID that `--cause` takes. It depends only on the cause."""
    return digest_of(cause_of_run(run))


def has_cause(run: RunRecord, id: str | None) -> bool:
    """Return whether the run has failed of the cause with this ID. None matches every run."""
    return id is None or (run.state == "failed" and group_id_of(run) == id)


def grouped_runs(runs: Iterable[RunRecord]) -> list[FailedRunGroup]:
    """Group failed runs. The largest group comes first."""
    groups: dict[str, list[RunRecord]] = {}
    for run in sorted(runs, key=lambda run: run.fields.get("finished_at", ""), reverse=True):
        groups.setdefault(group_id_of(run), []).append(run)
    found = [FailedRunGroup(id, cause_of_run(same[0]), tuple(same)) for id, same in groups.items()]
    return sorted(found, key=lambda group: -len(group.runs))
