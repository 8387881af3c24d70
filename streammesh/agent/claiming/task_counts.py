"""Counts the tasks of an agent in its memory, for its heartbeat to report."""

from __future__ import annotations

from bisect import bisect_left
from datetime import datetime

from streammesh.agent.claiming.claimed_entry import Claim, TaskClaim
from streammesh.agent.claiming.outcome import (
    Cancel,
    Complete,
    Dead,
    Expire,
    Fail,
    Outcome,
    Reject,
    RetryLater,
)
from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.store.lenient_replies import number, whole
from streammesh.wire.task_statistics import BOUNDS, COUNTED

#: The most bytes of one report: each is a part of a heartbeat. The rest goes with the next one.
LARGEST = 1400
#: ms from which on a waiting time is read from the text of the entry: that is slower, and right also where the clock of
#: a mesh under test was moved.
LONG = 60_000.0
_BOUNDS_MS = tuple(bound * 1000 for bound in BOUNDS)
_STARTED, _RECLAIMED, _STALE, _WAITED, _RAN = map(COUNTED.index, ("started", "reclaimed", "stale", "wait_ms", "run_ms"))
#: Dead letters are counted by the script that writes them.
_OUTCOMES: dict[type[Outcome], int | None] = {
    Complete: COUNTED.index("succeeded"),
    Reject: COUNTED.index("failed"),
    Cancel: COUNTED.index("cancelled"),
    Expire: COUNTED.index("expired"),
    Fail: COUNTED.index("retried"),
    RetryLater: COUNTED.index("retried"),
    Dead: None,
}


class CountedTasks:
    """For each capability the numbers of `COUNTED`, since the agent began.

    They only grow, and are written by the event loop alone. The heartbeat's thread reads them, and remembers which of
    them the server knows: so neither waits for the other, and no task is lost between them.
    """

    def __init__(self, clock: ServerClock) -> None:
        self._clock = clock
        self._counted: dict[str, list[float]] = {}
        #: The numbers that the server knows. The capability whose report is the oldest comes first.
        self._reported: dict[str, list[int]] = {}
        self._number = 0
        #: The report that the server has not confirmed, and the numbers behind it.
        self._text = ""
        self._behind: dict[str, list[int]] = {}

    # -- on the event loop

    def began(self, claim: TaskClaim) -> None:
        """An attempt begins."""
        row = self._row(claim)
        row[_STARTED] += 1
        if claim.attempt > 1 and claim.attempt > whole(claim.fields.get("attempt"), 1):
            # Another agent had begun the attempt for which the entry was made.
            row[_RECLAIMED] += 1
            return
        now = self._clock.now()
        waited = now - float(claim.entry.partition("-")[0])
        if waited > LONG:
            waited = now - _queued_at(claim)
        _add_time(row, _WAITED, max(0.0, waited))

    def ended(self, claim: Claim, outcome: Outcome, *, counts: bool) -> None:
        """An outcome was settled; ``counts`` is False where another attempt owned the task by then."""
        at = _OUTCOMES.get(type(outcome), _STALE)
        if at == _STALE or not isinstance(claim, TaskClaim):
            return
        row = self._row(claim)
        if not counts:
            row[_STALE] += 1
            return
        if at is not None:
            row[at] += 1
        _add_time(row, _RAN, claim.took * 1000)

    def _row(self, claim: TaskClaim) -> list[float]:
        row = self._counted.get(claim.capability)
        if row is None:
            row = self._counted[claim.capability] = [0] * len(COUNTED)
        return row

    # -- on the heartbeat's thread

    def report(self) -> tuple[int, str]:
        """Number and text of the next report: a line for each capability with its name, and names and numbers of what
        is new. The text is '' where nothing is. It stays the same until it is `confirmed`."""
        if self._text:
            return self._number, self._text
        lines: list[str] = []
        size = 0
        for capability in [*(one for one in list(self._counted) if one not in self._reported), *self._reported]:
            now = [int(count) for count in self._counted[capability]]
            before = self._reported.get(capability, [0] * len(now))
            news = [f" {name} {new - old}" for name, new, old in zip(COUNTED, now, before, strict=True) if new > old]
            line = capability + "".join(news)
            if not news:
                continue
            if lines and size + len(line) >= LARGEST:
                break
            lines.append(line)
            size += len(line) + 1
            self._behind[capability] = now
        self._number += bool(lines)
        self._text = "\n".join(lines)
        return self._number, self._text

    def confirmed(self) -> None:
        """The server has the last report."""
        for capability, known in self._behind.items():
            self._reported.pop(capability, None)
            self._reported[capability] = known
        self._text, self._behind = "", {}


def _add_time(row: list[float], at: int, ms: float) -> None:
    """Add a time to its sum, and to the classes behind that."""
    row[at] += ms
    row[at + 1 + bisect_left(_BOUNDS_MS, ms)] += 1


def _queued_at(claim: TaskClaim) -> float:
    """When the entry was made, in ms; anybody may have written it."""
    try:
        return datetime.fromisoformat(claim.fields["at"]).timestamp() * 1000
    except (KeyError, ValueError, OverflowError):
        return number(claim.entry.partition("-")[0])
