"""The head of a run: its record, as read from the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from streammesh.errors import MeshError
from streammesh.serialization import codec


class RunState(StrEnum):
    """Where a run is. ``parked`` costs nothing: it waits; ``stuck`` and ``paused`` wait for a person."""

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
    """The head of a run: every field as text."""

    id: str
    fields: Mapping[str, str]

    @property
    def state(self) -> RunState:
        """Where the run is. Raises MeshError for a record that somebody has spoiled."""
        try:
            return RunState(self.fields["state"])
        except (KeyError, ValueError):
            raise MeshError(
                f"the record of run {self.id} cannot be read: its state is {self.fields.get('state')!r}"
            ) from None

    @property
    def workflow(self) -> str:
        """The name of its workflow."""
        return self.fields.get("capability", "")

    @property
    def status(self) -> Any:
        """The object that the workflow set by `Run.set_status`."""
        return codec.decode(self.fields["status"]) if "status" in self.fields else {}

    @property
    def open(self) -> dict[str, str]:
        """Open commands: path -> the task, child, timer, vote or auction that it started."""
        return {name[5:]: value for name, value in self.fields.items() if name.startswith("open ")}
