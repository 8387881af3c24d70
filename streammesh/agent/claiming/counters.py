"""In-memory counters of an agent, for its heartbeat and statistics."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

from streammesh.agent.claiming.claimed_entry import Claim, TaskClaim
from streammesh.agent.claiming.outcome import (
    Cancel,
    Complete,
    Dead,
    Expire,
    Fail,
    Outcome,
    Rejection,
    RetryLater,
)
from streammesh.agent.claiming.timing import ServerClock
from streammesh.store.lenient_replies import number, whole
from streammesh.wire.task_statistics import BOUNDS, COUNTED
from streammesh.wire.times import epoch_ms

#: Reports are part of the heartbeat. Whatever does not fit goes with the next one.
MAX_REPORT_BYTES = 1400
#: Longer waits are computed from the entry's timestamp field. That is slower, but correct if a test moved the clock.
LONG_WAIT_MS = 60_000.0
_BOUNDS_MS = tuple(bound * 1000 for bound in BOUNDS)
_STARTED, _RECLAIMED, _STALE, _WAITED, _RAN = map(COUNTED.index, ("started", "reclaimed", "stale", "wait_ms", "run_ms"))
#: Dead letters are counted by the script that writes them.
_OUTCOMES: dict[type[Outcome], int | None] = {
    Complete: COUNTED.index("succeeded"),
    Rejection: COUNTED.index("failed"),
    Cancel: COUNTED.index("cancelled"),
    Expire: COUNTED.index("expired"),
    Fail: COUNTED.index("retried"),
    RetryLater: COUNTED.index("retried"),
    Dead: None,
}


class CountedTasks:
    """The `COUNTED` totals per capability since the agent started.

    Only the event loop writes the totals, and they only grow. The heartbeat thread reads them and tracks what it has
    reported, so no lock is needed and no count is lost.
    """

    def __init__(self, clock: ServerClock) -> None:
        self._clock = clock
        self._counted: dict[str, list[float]] = {}
        #: The totals that Redis has confirmed, least recently reported first.
        self._reported: dict[str, list[int]] = {}
        self._number = 0
        #: The unconfirmed report and the totals that it covers.
        self._text = ""
        self._unconfirmed: dict[str, list[int]] = {}

    # -- on the event loop

    def began(self, claim: TaskClaim) -> None:
        """Count the start of an attempt."""
        row = self._counted.get(claim.capability) or self._new_row(claim)
        row[_STARTED] += 1
        if claim.attempt > 1 and claim.attempt > whole(claim.fields.get("attempt"), 1):
            # Another agent already started the attempt for which this entry was created.
            row[_RECLAIMED] += 1
            return
        now = self._clock.now()
        waited = now - float(claim.entry.partition("-")[0])
        if waited > LONG_WAIT_MS:
            waited = now - _queued_at(claim)
        _add_time(row, _WAITED, waited if waited > 0 else 0.0)

    def ended(self, claim: Claim, outcome: Outcome, *, counts: bool) -> None:
        """Count a settled outcome. ``counts`` is False if another attempt owned the task by then."""
        at = _OUTCOMES.get(type(outcome), _STALE)
        if at == _STALE or not isinstance(claim, TaskClaim):
            return
        row = self._counted.get(claim.capability) or self._new_row(claim)
        if not counts:
            row[_STALE] += 1
            return
        if at is not None:
            row[at] += 1
        _add_time(row, _RAN, claim.took * 1000)

    def _new_row(self, claim: TaskClaim) -> list[float]:
        return self._counted.setdefault(claim.capability, [0] * len(COUNTED))

    # -- on the heartbeat's thread

    def report(self) -> tuple[int, str]:
        """Return the next report's sequence number and text, which stay the same until `confirmed` is called.

        Each line holds a capability followed by counter names and increments. The text is '' if nothing changed.
        """
        if self._text:
            return self._number, self._text
        lines: list[str] = []
        size = 0
        for capability in [*(name for name in list(self._counted) if name not in self._reported), *self._reported]:
            now = [int(count) for count in self._counted[capability]]
            before = self._reported.get(capability, [0] * len(now))
            deltas = [f" {name} {new - old}" for name, new, old in zip(COUNTED, now, before, strict=True) if new > old]
            line = capability + "".join(deltas)
            if not deltas:
                continue
            if lines and size + len(line) >= MAX_REPORT_BYTES:
                break
            lines.append(line)
            size += len(line) + 1
            self._unconfirmed[capability] = now
        self._number += bool(lines)
        self._text = "\n".join(lines)
        return self._number, self._text

    def confirmed(self) -> None:
        """Record that Redis has received the last report."""
        for capability, known in self._unconfirmed.items():
            self._reported.pop(capability, None)
            self._reported[capability] = known
        self._text, self._unconfirmed = "", {}


def _add_time(row: list[float], at: int, ms: float) -> None:
    """Add a duration to its sum and to the histogram buckets that follow the sum."""
    row[at] += ms
    row[at + 1 + bisect_left(_BOUNDS_MS, ms)] += 1


def _queued_at(claim: TaskClaim) -> float:
    """Return when the entry was created, in ms. Any client may have written the field."""
    queued_at = epoch_ms(claim.fields.get("at"))
    return number(claim.entry.partition("-")[0]) if queued_at is None else queued_at


@dataclass(slots=True)
class UpkeepCounters:
    """The sweeps, fired timers and failed heartbeats since the agent started."""

    sweeps: int = 0
    fired: int = 0
    failed_beats: int = 0
    #: The number of live agents at the last sweep.
    live: int = 0
