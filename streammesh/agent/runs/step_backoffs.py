"""Counts the failed attempts of local steps, and carries the counts over a pause or drain.

The counts are a field of the run's record, not journal records, so a replay ignores them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container
from datetime import datetime

from streammesh.runs.engine.outbox import StepStart
from streammesh.runs.engine.replay_cursor import ReplayCursor

MAX_RETRY_DELAY_S = 60.0


def _delay(failures: int) -> float:
    return min(MAX_RETRY_DELAY_S, 0.1 * 2.0 ** min(failures, 10))


class StepBackoffs:
    """The backoffs of one execution. ``stored`` is an earlier result of `to_json`, and ``now`` returns an ISO time."""

    def __init__(self, cursor: ReplayCursor, stored: str, now: Callable[[], str]) -> None:
        self._cursor, self._now = cursor, now
        #: By path: what identifies the step, its failed attempts, and the Unix time of the last one.
        self._steps: dict[str, tuple[str, int, float]] = json.loads(stored) if stored else {}
        #: Whether an attempt has failed since the last `to_json`.
        self.changed = False

    def _identity(self, start: StepStart) -> str:
        """A later generation or a retry of the run reuses the path, and starts with a full budget."""
        cursor = self._cursor
        return f"{cursor.start.generation} {cursor.retry.count if cursor.retry else 0} {start.after} {start.name}"

    def _time(self) -> float:
        return datetime.fromisoformat(self._now()).timestamp()

    def failures(self, start: StepStart) -> int:
        """Return how many attempts of a step have failed."""
        step = self._steps.get(start.path)
        return step[1] if step and step[0] == self._identity(start) else 0

    def add(self, start: StepStart, failures: int) -> None:
        """Note a failed attempt that is not the last."""
        self._steps[start.path], self.changed = (self._identity(start), failures, self._time()), True

    def seconds_left(self, start: StepStart) -> float:
        """Return the time until the next attempt of a step that has failed."""
        _, failures, failed_at = self._steps[start.path]
        return max(0.0, _delay(failures) - max(0.0, self._time() - failed_at))

    def to_json(self, unfinished: Container[str]) -> str:
        """Serialize the backoffs of the ``unfinished`` paths."""
        self.changed = False
        return json.dumps({path: step for path, step in self._steps.items() if path in unfinished})
