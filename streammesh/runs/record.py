"""A run's record (its metadata hash, also called the head) and its states."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from streammesh.errors import MeshError
from streammesh.serialization import codec

#: The stored state of an archived generation that ended with `Run.continue_as_new`. No run has this state.
CONTINUED = "continued"


class RunState(StrEnum):
    """The state of a run.

    A ``parked`` run waits for an event and uses no agent resources. ``stuck`` and ``paused`` runs need an operator.
    """

    QUEUED = "queued"
    RUNNING = "running"
    PARKED = "parked"
    PAUSED = "paused"
    STUCK = "stuck"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def final(self) -> bool:
        """Whether the run has ended."""
        return self in (RunState.SUCCEEDED, RunState.FAILED, RunState.CANCELLED)


@dataclass(frozen=True, slots=True)
class RunRecord:
    """A snapshot of a run's metadata. ``fields`` holds the stored values as strings."""

    id: str
    fields: Mapping[str, str]

    @property
    def state(self) -> RunState:
        """The run's state. Raises MeshError if the record is corrupt."""
        try:
            return RunState(self.fields["state"])
        except (KeyError, ValueError):
            if is_generation(self.fields):
                return RunState.SUCCEEDED
            raise MeshError(
                f"the record of run {self.id} cannot be read, because its state field in Redis has the invalid value "
                f"{self.fields.get('state')!r}"
            ) from None

    @property
    def workflow(self) -> str:
        """The workflow's name."""
        return self.fields.get("capability", "")

    @property
    def from_archive(self) -> bool:
        """Whether the record was read from the archive, because Redis no longer has the run."""
        return "from_archive" in self.fields

    @property
    def status(self) -> Any:
        """The fields set by `Run.set_status`."""
        return codec.decode(self.fields["status"]) if "status" in self.fields else {}

    @property
    def headers(self) -> dict[str, str]:
        """The headers with which the run was started. Records from a listing may omit them."""
        return {name[7:]: value for name, value in self.fields.items() if name.startswith("header.")}

    @property
    def open(self) -> dict[str, str]:
        """The task, child, timer, vote or auction that each unfinished step waits for, by journal path."""
        return {name[5:]: value for name, value in self.fields.items() if name.startswith("open ")}


def is_generation(fields: Mapping[str, str]) -> bool:
    """Return whether a record describes an earlier generation of a run."""
    return fields.get("state") == CONTINUED


def replay_facts(head: RunRecord) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return what an exported history adds to its first and its last record, so that it replays like the run."""
    # Earlier releases stored headers only in the run's record.
    first = {"id": head.id, **({"headers": head.headers} if head.headers else {})}
    is_open = "rested" in head.fields and not head.state.final
    return first, {"rested": head.fields["rested"]} if is_open else {}


def first_workflow(fields: Mapping[str, str]) -> tuple[str, str]:
    """Return the workflow and version as which a run was started, even if it has continued as another since."""
    if "moved_from" not in fields:
        return fields.get("capability", ""), fields.get("version", "1")
    workflow, _, version = fields["moved_from"].partition(" ")[0].partition("@")
    return workflow, version or "1"
