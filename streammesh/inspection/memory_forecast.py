"""Projects the memory that a server needs once its records expire as fast as they are added. Does no I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Self

from streammesh.inspection.memory_usage import DAY_S, Kind, Usage
from streammesh.runs.packing.packer import PACK_AFTER_S

#: The retentions that may be suggested, in seconds.
RETENTIONS = (*(days * 86400 for days in (30, 14, 7, 3, 2, 1)), 43200, 21600, 10800, 3600, 1800, 600, 300, 60)


@dataclass(frozen=True, slots=True)
class Share:
    """One kind and name on a server: the bytes `held` now, and `added` per second for `retention` seconds.

    `added` is None if the rate is unknown. `seconds` is how far back the rate reaches. Packing frees `freed` of
    the added bytes an hour later. `packs` tells whether the first runs are that old.
    """

    kind: Kind
    name: str
    size: float
    retention: float
    set_by: str
    expiring: bool
    held: float
    added: float | None
    seconds: float
    freed: float = 0.0
    packs: bool = False

    def _steady(self, retention: float) -> float:
        return (self.added or 0) * retention - self.freed * max(0.0, retention - PACK_AFTER_S)

    @property
    def need(self) -> float:
        """The bytes in the steady state. Work without a retention or a known rate stays as it is."""
        if self.added is None or not self.retention:
            return self.held
        return self._steady(self.retention) + (self.held if self.kind == "dead" else 0)

    def after(self, seconds: float) -> float:
        """Return the bytes after `seconds`."""
        if self.added is None or not self.retention:
            return self.held
        if self.expiring or self.need < self.held:
            return self.held + (self.need - self.held) * min(1.0, seconds / self.retention)
        wait = 0.0 if self.packs or not self.added else max(0.0, PACK_AFTER_S - self.held / self.added)
        return min(self.need, self.held + self.added * seconds - self.freed * max(0.0, seconds - wait))

    def saving(self, retention: float) -> float:
        """Return the bytes that a shorter retention would save."""
        return max(0.0, self._steady(self.retention) - self._steady(retention)) if self.set_by else 0.0


@dataclass(frozen=True, slots=True)
class Forecast:
    """A server's shares, largest first. `other` is the memory that they do not explain, which is taken as constant."""

    shares: Sequence[Share]
    other: float

    @classmethod
    def of(cls, used: int, usages: Iterable[Usage], *, recent: bool = False) -> Self:
        """Add up the usages of a server's shards. `recent` takes the rates of the last minutes."""
        groups: dict[tuple[Kind, str, float], list[Usage]] = {}
        for usage in usages:
            groups.setdefault((usage.kind, usage.name, usage.retention), []).append(usage)
        shares = [_share(group, recent) for group in groups.values()]
        held = sum(share.held for share in shares)
        if held > used:
            # The counters of finished tasks do not notice that an operator has deleted some.
            shares = [replace(share, held=share.held * used / held) for share in shares]
        return cls(sorted(shares, key=lambda share: -max(share.held, share.need)), max(0.0, used - held))

    @property
    def need(self) -> float:
        return self.other + sum(share.need for share in self.shares)

    def full_in(self, limit: int) -> float | None:
        """Return the seconds until the server reaches `limit`, or None if it does not within 90 days."""
        horizon = range(int(90 * DAY_S))
        found = bisect_left(
            horizon, True, key=lambda at: self.other + sum(share.after(at) for share in self.shares) >= limit
        )
        return found if found in horizon else None

    def retention_for(self, room: float) -> tuple[int, list[Share]] | None:
        """Return the longest retention that fits in `room` bytes and the fewest shares that need it, or None."""
        for retention in RETENTIONS:
            excess, chosen = self.need - room, []
            for share in sorted(self.shares, key=lambda share: -share.saving(retention)):
                if excess > 0 and share.saving(retention):
                    excess -= share.saving(retention)
                    chosen.append(share)
            if excess <= 0 and chosen:
                return retention, chosen
        return None


def _share(group: Sequence[Usage], recent: bool) -> Share:
    first, rates = group[0], [usage.recent if recent else usage.rate for usage in group]
    known = [rate.per_second for rate in rates if rate.per_second is not None]
    return Share(
        first.kind,
        first.name,
        first.size,
        first.retention,
        first.set_by,
        expiring=any(usage.expiring for usage in group),
        held=sum(usage.count * first.size - usage.saved for usage in group),
        added=sum(known) * first.size if known else None,
        seconds=max(rate.seconds for rate in rates),
        freed=sum((rate.per_second or 0) * usage.saving for rate, usage in zip(rates, group, strict=True)),
        packs=any(usage.saved for usage in group),
    )
