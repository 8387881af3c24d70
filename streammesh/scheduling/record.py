"""The stored record of a schedule."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from streammesh.errors import InvalidSchedule
from streammesh.scheduling.recurrence import Recurrence
from streammesh.serialization import codec
from streammesh.store.lenient_replies import number, whole


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A snapshot of a schedule. ``fields`` holds every stored field as a string."""

    name: str
    fields: Mapping[str, str]

    @property
    def state(self) -> str:
        """``"active"``, ``"paused"``, ``"stopped"`` if it was deleted from the code, or ``"ended"`` if no occurrences
        remain."""
        state = self.fields.get("state", "")
        return "stopped" if state == "active" and is_marked_stopped(self) else state

    @property
    def kind(self) -> str:
        """The kind of work that is started: ``"workflow"`` or ``"task"``."""
        return "workflow" if "workflow" in self.fields else "task"

    @property
    def target(self) -> str:
        """The name of the workflow or capability."""
        return self.fields.get(self.kind, "")

    @property
    def rhythm(self) -> Recurrence:
        """The cron expression or interval, with its time zone and bounds."""
        fields = self.fields
        try:
            bounds = [_ms(fields[name]) if name in fields else None for name in ("start", "end")]
            return Recurrence(
                fields.get("cron", ""),
                int(fields.get("every", 0)) * 1000,
                fields.get("tz", "UTC"),
                int(fields.get("anchor", 0)),
                *bounds,
            )
        except ValueError as error:
            raise InvalidSchedule(f"schedule {self.name} cannot be read: {error}; recreate or remove it") from None

    @property
    def input(self) -> Any:
        """The task payload or workflow input."""
        return codec.decode(self.fields.get("input", "{}"))

    @property
    def priority(self) -> str:
        """The priority of each task: ``"high"``, ``"normal"`` or ``"low"``."""
        return self.fields.get("priority", "normal") if self.kind == "task" else "normal"

    @property
    def deadline(self) -> float | None:
        """The seconds that each occurrence has from its due time, or None if it has no deadline."""
        return number(self.fields["deadline"]) if "deadline" in self.fields else None

    @property
    def next_at(self) -> datetime | None:
        """The time of the next occurrence, or None if the schedule is not active."""
        try:
            return None if is_marked_stopped(self) else datetime.fromtimestamp(int(self.fields["next"]) / 1000, UTC)
        except (KeyError, ValueError, OverflowError, OSError):
            return None

    @property
    def last(self) -> str:
        """The ID of the most recently started run or task, or an empty string."""
        return self.fields.get("last", "")

    @property
    def fired(self) -> int:
        """The number of occurrences that were started."""
        return whole(self.fields.get("fired"))

    @property
    def skipped(self) -> int:
        """The number of occurrences that were skipped because the previous one was still running."""
        return whole(self.fields.get("skipped"))

    @property
    def missed(self) -> int:
        """The number of occurrences that no agent started in time. One outage adds at most 1,000."""
        return whole(self.fields.get("missed_count"))


def is_marked_stopped(record: ScheduleRecord) -> bool:
    """Return whether the schedule is stopped, or will be when it is resumed. See lua/lib/schedule_stops.lua."""
    return record.fields.get("stopped") == record.fields.get("next", "none")


def _ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * 1000
