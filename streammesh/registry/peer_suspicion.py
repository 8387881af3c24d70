"""A failure detector that suspects peers which are late, fail requests, or are reported by other agents.

Suspicion is temporary and affects only routing. Work is reassigned only when Redis expires an agent. An observer whose
own event loop stalls sees every peer as late, so it relaxes its thresholds until it has recovered.

Callers supply all times, in seconds on one clock, preferably that of Redis.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

#: The number of heartbeat intervals kept for each peer, and the minimum needed for statistics.
MAX_INTERVALS, MIN_INTERVALS = 100, 3
#: At this score, thresholds are nine times their normal length.
MAX_HEALTH_PENALTY = 8
#: The consecutive on-time ticks that an observer needs after a stall.
RECOVERY_TICKS = 3
#: Fewer late peers than this never count as a mass failure, even if they are a majority.
MIN_MASS_FAILURE_PEERS = 3


class SelfHealth:
    """Scores the observer's own timeliness. ``tick`` is the planned interval between checks, in seconds.

    The score rises by one for each failed heartbeat and for each tick that is more than ``slack`` seconds late. It
    falls by one after every `RECOVERY_TICKS` on-time ticks.
    """

    def __init__(self, tick: float, slack: float) -> None:
        self._tick = tick
        self._slack = slack
        self._last: float | None = None
        self._on_time_ticks = RECOVERY_TICKS
        self.score = 0

    def ticked(self, now: float, meant: float | None = None) -> float:
        """Record a tick and return how late it was. ``meant`` overrides the planned interval."""
        late = 0.0 if self._last is None else now - self._last - (self._tick if meant is None else meant)
        self._last = now
        if late > self._slack:
            self.stumbled()
        else:
            self._on_time_ticks += 1
            if self._on_time_ticks % RECOVERY_TICKS == 0 and self.score:
                self.score -= 1
        return max(0.0, late)

    def stumbled(self) -> None:
        """Record a local fault, such as a failed heartbeat or a stalled event loop."""
        self.score = min(MAX_HEALTH_PENALTY, self.score + 1)
        self._on_time_ticks = 0

    @property
    def sound(self) -> bool:
        """Whether the observer may declare a peer dead."""
        return self._on_time_ticks >= RECOVERY_TICKS

    @property
    def stretch(self) -> float:
        """The multiplier applied to lateness thresholds."""
        return 1.0 + self.score


@dataclass(frozen=True, slots=True)
class Judgement:
    """The changes found by one check. ``held`` means that lateness was ignored because most peers were late."""

    suspected: Mapping[str, str]
    cleared: tuple[str, ...]
    held: bool


@dataclass(slots=True)
class _Peer:
    at: float
    beat: float
    intervals: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_INTERVALS))
    broken: bool = False
    total: float = 0.0
    squares: float = 0.0

    def heard(self, at: float, *, regular: bool) -> None:
        if not regular:
            self.at = at
            return
        if len(self.intervals) == MAX_INTERVALS:
            oldest = self.intervals[0]
            self.total -= oldest
            self.squares -= oldest * oldest
        interval = at - self.at
        self.intervals.append(interval)
        self.total += interval
        self.squares += interval * interval
        self.at = at

    def late_after(self) -> float:
        """Return the heartbeat age that counts as late: three periods, or four standard deviations above the mean."""
        count = len(self.intervals)
        if count < MIN_INTERVALS:
            return 3 * self.beat
        mean = self.total / count
        deviation = math.sqrt(max(0.0, self.squares / count - mean * mean))
        return max(3 * self.beat, mean + 4 * deviation)


class FailureDetector:
    """One agent's assessment of its peers. ``beat`` is the default heartbeat interval in seconds.

    Feed it observations with `heard`, `broken` and `reported`, and then call `judge`.
    """

    def __init__(self, beat: float, health: SelfHealth | None = None) -> None:
        self._beat = beat
        self.health = health or SelfHealth(beat, beat)
        self._peers: dict[str, _Peer] = {}
        self._reports: dict[str, frozenset[str]] = {}
        self._suspects: dict[str, str] = {}
        self._last_check: float | None = None
        self.held = False

    def heard(self, peer: str, at: float, beat: float | None = None) -> None:
        """Record a peer's heartbeat time and its planned interval. Old and repeated heartbeats are ignored."""
        known = self._peers.get(peer)
        if known is None:
            self._peers[peer] = _Peer(at, beat or self._beat)
        elif at > known.at:
            known.beat = beat or known.beat
            # An observer that polls slowly misses heartbeats, so the gap that it sees is not a valid sample.
            known.heard(at, regular=self._last_check is None or at - self._last_check <= 1.5 * known.beat)

    def broken(self, peer: str, open: bool) -> None:
        """Record that the local circuit breaker for a peer opened or closed."""
        known = self._peers.get(peer)
        if known:
            known.broken = open

    def reported(self, by: str, suspects: Iterable[str]) -> None:
        """Replace the set of peers that ``by`` suspects. A peer reported by two other agents becomes suspect."""
        self._reports[by] = frozenset(suspects)

    def forget(self, peer: str) -> None:
        """Remove a peer that left or died, and its reports."""
        self._peers.pop(peer, None)
        self._reports.pop(peer, None)
        self._suspects.pop(peer, None)

    def judge(self, now: float) -> Judgement:
        """Check all peers. Return the new suspects with reasons ('late', 'breaker', 'peers') and the cleared peers."""
        late = {id for id, peer in self._peers.items() if now - peer.at > peer.late_after() * self.health.stretch}
        self._last_check = now
        # If most peers are late, the likely cause is this observer or Redis.
        self.held = len(late) >= MIN_MASS_FAILURE_PEERS and 2 * len(late) > len(self._peers)
        votes = Counter(id for by, named in self._reports.items() for id in named if id != by)
        before, after = self._suspects, dict[str, str]()
        for id, peer in self._peers.items():
            if peer.broken:
                after[id] = "breaker"
            elif id in late and not self.held:
                after[id] = "late"
            elif votes[id] >= 2:
                after[id] = "peers"
        self._suspects = after
        return Judgement(
            {id: reason for id, reason in after.items() if id not in before},
            tuple(id for id in before if id not in after),
            self.held,
        )

    def why(self, peer: str) -> str:
        """Return why a peer was suspect at the last check, or '' if it was not."""
        return self._suspects.get(peer, "")

    @property
    def suspects(self) -> Mapping[str, str]:
        """The reason for each suspect at the last check."""
        return dict(self._suspects)

    def firsthand(self) -> tuple[str, ...]:
        """Return the peers suspected from direct observation. Sharing only these stops reports from echoing."""
        return tuple(sorted(id for id, reason in self._suspects.items() if reason != "peers"))
