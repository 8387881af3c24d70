"""The record of a task, as read from the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from streammesh.errors import MeshError
from streammesh.serialization import codec
from streammesh.store.lenient_replies import whole


class TaskState(StrEnum):
    """Where a task is. The first three are open, the others final."""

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
        """Whether the task has ended."""
        return self not in (TaskState.QUEUED, TaskState.DELAYED, TaskState.RUNNING)


@dataclass(frozen=True, slots=True)
class TaskRecord:
    """The record of a task as read from the server, with its JSON fields decoded lazily by name.

    ``fields`` holds every field as text; the properties are those that people ask for. A record of a list
    (`Mesh.tasks`) has no payload, result and headers, which may be large: there these raise MeshError.
    """

    id: str
    fields: Mapping[str, str]

    @property
    def state(self) -> TaskState:
        """Where the task is. Raises MeshError for a record that somebody has spoiled."""
        try:
            return TaskState(self.fields["state"])
        except (KeyError, ValueError):
            raise MeshError(
                f"the record of task {self.id} cannot be read: its state is {self.fields.get('state')!r}"
            ) from None

    @property
    def capability(self) -> str:
        """The name of its capability."""
        return self.fields.get("capability", "")

    @property
    def payload(self) -> Any:
        """The payload, decoded."""
        return codec.decode(self._whole["payload"])

    @property
    def result(self) -> Any:
        """The result, decoded; None while there is none."""
        return codec.decode(self._whole["result"], what="result") if "result" in self._whole else None

    @property
    def headers(self) -> dict[str, str]:
        """Its headers, such as {"user": "ada"}."""
        return {name[7:]: value for name, value in self._whole.items() if name.startswith("header.")}

    @property
    def _whole(self) -> Mapping[str, str]:
        # Every record has a payload.
        if "payload" not in self.fields:
            raise MeshError(
                f"task {self.id} was listed, without payload, result and headers; read its whole record: "
                f"await mesh.task({self.id!r}).record()"
            )
        return self.fields

    @property
    def error(self) -> str:
        """Why it failed, or was put off; '' where it was not."""
        return self.fields.get("error", "")

    @property
    def agent(self) -> str:
        """The agent that executed it last."""
        return self.fields.get("agent", "")

    @property
    def attempt(self) -> int:
        """The number of its last attempt."""
        return whole(self.fields.get("attempt"))

    @property
    def progress(self) -> Any:
        """The latest progress that its handler reported: {done, total, note}, or None."""
        return codec.decode(self.fields["progress"], what="progress") if "progress" in self.fields else None


#: Deaths of its agent that make a task poison.
POISON = 3
