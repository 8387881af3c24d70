"""Task states and the task record."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from streammesh.errors import MeshError
from streammesh.serialization import codec
from streammesh.serialization.large_reference import decode_field
from streammesh.store.lenient_replies import whole


class TaskState(StrEnum):
    """The state of a task. ``queued``, ``delayed`` and ``running`` are open states. The others are final."""

    QUEUED = "queued"
    DELAYED = "delayed"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    DEAD = "dead"
    EXPIRED = "expired"

    @property
    def final(self) -> bool:
        """True if a task in this state has finished."""
        return self not in (TaskState.QUEUED, TaskState.DELAYED, TaskState.RUNNING)


@dataclass(frozen=True, slots=True)
class TaskRecord:
    """A snapshot of a task, as stored in Redis.

    ``fields`` holds every stored field as a string. The properties decode the common ones on access. Records from
    `Mesh.tasks` omit ``payload``, ``result`` and ``headers``, which can be large. Reading those raises `MeshError`.
    """

    id: str
    fields: Mapping[str, str]

    @property
    def state(self) -> TaskState:
        """The task's state. Raises `MeshError` if the record is corrupt."""
        try:
            return TaskState(self.fields["state"])
        except (KeyError, ValueError):
            raise MeshError(
                f"the record of task {self.id} cannot be read: its state is {self.fields.get('state')!r}, which is "
                "not a valid task state; inspect the record in Redis"
            ) from None

    @property
    def capability(self) -> str:
        """The capability name."""
        return self.fields.get("capability", "")

    @property
    def payload(self) -> Any:
        """The decoded payload."""
        return self._decoded("payload", "Task.record()")

    @property
    def result(self) -> Any:
        """The decoded result, or None if there is no result yet."""
        return self._decoded("result", "Task.result()") if "result" in self._full_fields else None

    def _decoded(self, name: str, fetch: str) -> Any:
        return decode_field(self._full_fields[name], name, fetch)

    @property
    def headers(self) -> dict[str, str]:
        """The task's headers, such as ``{"user": "ada"}``."""
        return {name[7:]: value for name, value in self._full_fields.items() if name.startswith("header.")}

    @property
    def _full_fields(self) -> Mapping[str, str]:
        # A full record always has a payload.
        if "payload" not in self.fields:
            raise MeshError(
                f"this record of task {self.id} comes from a listing, which omits the payload, result and headers; "
                f"read them with await mesh.task({self.id!r}).record()"
            )
        return self.fields

    @property
    def error(self) -> str:
        """Why the task last failed or was deferred, or an empty string."""
        return self.fields.get("error", "")

    @property
    def agent(self) -> str:
        """The ID of the agent that last ran the task."""
        return self.fields.get("agent", "")

    @property
    def attempt(self) -> int:
        """The number of the latest attempt."""
        return whole(self.fields.get("attempt"))

    @property
    def progress(self) -> Any:
        """The latest progress that the handler reported, as a dict with ``done``, ``total`` and ``note``, or None."""
        return codec.decode(self.fields["progress"], what="progress") if "progress" in self.fields else None


@dataclass(frozen=True, slots=True)
class PartialTaskRecord(TaskRecord):
    """A task record whose large values could not be fetched. ``errors`` has the cause for each such field."""

    errors: Mapping[str, MeshError] = field(compare=False)

    def _decoded(self, name: str, fetch: str) -> Any:
        if name in self.errors:
            raise self.errors[name]
        return TaskRecord._decoded(self, name, fetch)


#: A task is poison once this many agents have crashed while running it.
POISON = 3
