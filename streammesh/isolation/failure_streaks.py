"""Decides when a worker's calls have failed so often in a row that its resource is probably broken.

After some GPU errors, every later call in the process fails immediately. Such a worker is always idle, so it would take
the work of the healthy replicas. Bad inputs look the same, but a load is slow, so they must not cause many.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from dataclasses import dataclass, field

#: The bounds of the number of failed calls in a row after which a worker is replaced.
MIN_THRESHOLD, MAX_THRESHOLD = 3, 768
#: A longer streak that ends in a success was an outage, and says little about the usual inputs.
MAX_HARMLESS_STREAK = 16
#: Each success multiplies the longest harmless streak by this, so that it halves in about 700 calls.
DECAY = 0.999


@dataclass(slots=True)
class _Streak:
    calls: int = 0
    tasks: set[str] = field(default_factory=set)


class FailureStreaks:
    """The failed calls of one capability in each worker. Another capability may succeed without using the device."""

    def __init__(self) -> None:
        self._streaks: dict[Hashable, _Streak] = {}
        #: The longest recent streak after which the same worker succeeded.
        self._harmless = 0.0
        #: The length of the last streak that replaced a worker, if no call has succeeded since.
        self._replaced_after = 0

    def succeeded(self, worker: Hashable) -> None:
        """Record a call that returned a result."""
        streak = self._streaks.pop(worker, None)
        self._harmless = max(DECAY * self._harmless, min(streak.calls, MAX_HARMLESS_STREAK) if streak else 0)
        self._replaced_after = 0

    def failed(self, worker: Hashable, tasks: Collection[str]) -> int:
        """Record a call for ``tasks`` that raised. Return the streak's length if the worker must be replaced, or 0."""
        streak = self._streaks.setdefault(worker, _Streak())
        if streak.tasks.issuperset(tasks):
            # The retries of a bad input fail too.
            return 0
        streak.calls += 1
        streak.tasks.update(tasks)
        threshold = max(MIN_THRESHOLD, MIN_THRESHOLD * self._harmless, 2 * self._replaced_after)
        if streak.calls < min(threshold, MAX_THRESHOLD):
            return 0
        self._replaced_after = streak.calls
        return streak.calls

    def forget(self, worker: Hashable) -> None:
        """Drop the streak of a worker that takes no more calls."""
        self._streaks.pop(worker, None)
