"""Finds suspect peers: those that are late, fail, or are suspected by others.
Suspicion affects only routing, and ends by itself.

Pure: no clock, no I/O. All times are seconds on one clock of the caller's (the server's, best). Work moves only when a
lease has ended, by the server's clock: nothing here can expire an agent. An agent judges itself first: if its own loop
stood still, everybody looks late, so its thresholds grow and its judgement waits.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

#: Intervals between beats that are remembered of each peer; fewer than `FEW` are not enough to judge by.
REMEMBERED, FEW = 100, 3
#: The worst score that an observer may give itself: thresholds are then nine times as long.
WORST = 8
#: Punctual ticks before an observer that had stood still judges again.
CLEAN = 3
#: Fewer late peers than this are never a mass failure, whatever their share of all.
FEW_LATE = 3


class SelfHealth:
    """An observer's score of its own punctuality. ``tick`` is the planned interval between its looks, in seconds.

    Each gap between two ticks that is longer than planned by more than ``slack`` seconds, and each failed beat, makes
    the score one worse; `CLEAN` punctual ticks make it one better.
    """

    def __init__(self, tick: float, slack: float) -> None:
        self._tick = tick
        self._slack = slack
        self._last: float | None = None
        self._clean = CLEAN
        self.score = 0

    def ticked(self, now: float, meant: float | None = None) -> float:
        """Note a look of the observer, planned ``meant`` seconds after the last (default:
        ``tick``); returns how late it was."""
        late = 0.0 if self._last is None else now - self._last - (self._tick if meant is None else meant)
        self._last = now
        if late > self._slack:
            self.stumbled()
        else:
            self._clean += 1
            if self._clean % CLEAN == 0 and self.score:
                self.score -= 1
        return max(0.0, late)

    def stumbled(self) -> None:
        """Note a fault of the observer's own: a beat that failed, a loop that stood still."""
        self.score = min(WORST, self.score + 1)
        self._clean = 0

    @property
    def sound(self) -> bool:
        """Whether the observer may declare a peer dead."""
        return self._clean >= CLEAN

    @property
    def stretch(self) -> float:
        """The factor by which its thresholds are longer than those of a healthy observer."""
        return 1.0 + self.score


@dataclass(frozen=True, slots=True)
class Judgement:
    """The changes at one look.
    ``held``: more than half of all are late at once, so nobody is suspected for being late."""

    suspected: Mapping[str, str]
    cleared: tuple[str, ...]
    held: bool


@dataclass(slots=True)
class _Peer:
    at: float
    beat: float
    intervals: deque[float] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    broken: bool = False
    total: float = 0.0
    squares: float = 0.0

    def heard(self, at: float, *, regular: bool) -> None:
        if not regular:
            self.at = at
            return
        if len(self.intervals) == REMEMBERED:
            gone = self.intervals[0]
            self.total -= gone
            self.squares -= gone * gone
        interval = at - self.at
        self.intervals.append(interval)
        self.total += interval
        self.squares += interval * interval
        self.at = at

    def patience(self) -> float:
        """The age at which its last beat is late: three beats, or four deviations above the mean of its intervals."""
        count = len(self.intervals)
        if count < FEW:
            return 3 * self.beat
        mean = self.total / count
        deviation = math.sqrt(max(0.0, self.squares / count - mean * mean))
        return max(3 * self.beat, mean + 4 * deviation)


class FailureDetector:
    """One agent's judgement of its peers.
    ``beat`` is the interval, in seconds, that is expected of a peer whose own is not known.

    `heard`, `broken` and `reported` give it facts; `judge` looks at all peers, `why` returns
    the last result for one of them.
    """

    def __init__(self, beat: float, health: SelfHealth | None = None) -> None:
        self._beat = beat
        self.health = health or SelfHealth(beat, beat)
        self._peers: dict[str, _Peer] = {}
        self._reports: dict[str, frozenset[str]] = {}
        self._suspects: dict[str, str] = {}
        self._looked: float | None = None
        self.held = False

    def heard(self, peer: str, at: float, beat: float | None = None) -> None:
        """Note that the peer beat at ``at``, and plans a beat every ``beat`` seconds.
        A beat no newer than the last one changes nothing."""
        known = self._peers.get(peer)
        if known is None:
            self._peers[peer] = _Peer(at, beat or self._beat)
        elif at > known.at:
            known.beat = beat or known.beat
            # An observer that looks less often than the peer beats misses beats:
            # the interval between two that it sees says nothing.
            known.heard(at, regular=self._looked is None or at - self._looked <= 1.5 * known.beat)

    def broken(self, peer: str, open: bool) -> None:
        """Note that our circuit breaker for the peer opened, or closed."""
        known = self._peers.get(peer)
        if known:
            known.broken = open

    def reported(self, by: str, suspects: Iterable[str]) -> None:
        """Set all peers that ``by`` suspects now. A peer that two others report is suspect."""
        self._reports[by] = frozenset(suspects)

    def forget(self, peer: str) -> None:
        """Remove a peer that left or died, and its reports."""
        self._peers.pop(peer, None)
        self._reports.pop(peer, None)
        self._suspects.pop(peer, None)

    def judge(self, now: float) -> Judgement:
        """Look at everybody; returns who became suspect and why ('late', 'breaker', 'peers'), and who no longer is."""
        late = {id for id, peer in self._peers.items() if now - peer.at > peer.patience() * self.health.stretch}
        self._looked = now
        # When most are late, the cause is this observer, or the server.
        self.held = len(late) >= FEW_LATE and 2 * len(late) > len(self._peers)
        votes: dict[str, int] = {}
        for by, named in self._reports.items():
            for id in named:
                if id != by:
                    votes[id] = votes.get(id, 0) + 1
        before, after = self._suspects, dict[str, str]()
        for id, peer in self._peers.items():
            if peer.broken:
                after[id] = "breaker"
            elif id in late and not self.held:
                after[id] = "late"
            elif votes.get(id, 0) >= 2:
                after[id] = "peers"
        self._suspects = after
        return Judgement(
            {id: reason for id, reason in after.items() if id not in before},
            tuple(id for id in before if id not in after),
            self.held,
        )

    def why(self, peer: str) -> str:
        """'' for a peer that is not suspect, else the reason, by the last look."""
        return self._suspects.get(peer, "")

    @property
    def suspects(self) -> Mapping[str, str]:
        """Suspect -> reason, by the last look."""
        return dict(self._suspects)

    def firsthand(self) -> tuple[str, ...]:
        """The peers suspected by our own observation.
        Only these are reported to others: else reports would confirm each other."""
        return tuple(sorted(id for id, reason in self._suspects.items() if reason != "peers"))
