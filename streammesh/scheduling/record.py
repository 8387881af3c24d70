"""The record of a schedule, as read from the server."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from streammesh.errors import InvalidSchedule
from streammesh.scheduling.recurrence import Recurrence
from streammesh.serialization import codec
from streammesh.store.lenient_replies import whole


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A schedule as it is in its hash: every field as text."""

    name: str
    fields: Mapping[str, str]

    @property
    def state(self) -> str:
        """active, paused, or ended: no occurrence is left."""
        return self.fields.get("state", "")

    @property
    def kind(self) -> str:
        """The kind of work that is started: 'workflow' or 'task'."""
        return "workflow" if "workflow" in self.fields else "task"

    @property
    def target(self) -> str:
        """The workflow or capability."""
        return self.fields.get(self.kind, "")

    @property
    def rhythm(self) -> Recurrence:
        """When it starts something."""
        f = self.fields
        try:
            bounds = [_ms(f[name]) if name in f else None for name in ("start", "end")]
            return Recurrence(
                f.get("cron", ""), int(f.get("every", 0)) * 1000, f.get("tz", "UTC"), int(f.get("anchor", 0)), *bounds
            )
        except ValueError as error:
            raise InvalidSchedule(f"schedule {self.name} cannot be read: {error}; put it anew, or remove it") from None

    @property
    def input(self) -> Any:
        """The payload, or the input of the run."""
        return codec.decode(self.fields.get("input", "{}"))

    @property
    def next_at(self) -> datetime | None:
        """The next occurrence; None when it is paused or has ended."""
        try:
            return datetime.fromtimestamp(int(self.fields["next"]) / 1000, UTC)
        except (KeyError, ValueError, OverflowError, OSError):
            return None

    @property
    def last(self) -> str:
        """The id of the run or task that was started last; '' when there was none."""
        return self.fields.get("last", "")

    @property
    def fired(self) -> int:
        """How many were started."""
        return whole(self.fields.get("fired"))

    @property
    def skipped(self) -> int:
        """How many were not started because the one before had not ended."""
        return whole(self.fields.get("skipped"))

    @property
    def missed(self) -> int:
        """How many were left out because no agent was there in time (a long absence is counted up to 1,000)."""
        return whole(self.fields.get("missed_count"))


def _ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp()) * 1000
