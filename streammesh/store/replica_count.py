"""For the default durability, decides how many replicas must confirm a write.

A write waits for each replica that could replace the primary, but not for one that is down or still syncing. To the
primary, a dead replica looks like its own partition or replacement, so the sentinels or the cluster must agree.
"""

from __future__ import annotations

import math
import re
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from streammesh.store.link import Link, Reply
from streammesh.store.server_of_key import Servers
from streammesh.store.topology.standbys import SILENT_S, Standbys
from streammesh.store.topology.topology_url import Address

#: How long a primary counts as having no replica before it is asked again.
FRESH_S = 1.0
#: A primary rounds each replica's lag up by as much as two seconds. At this lag, a sentinel has noticed a partition.
SURELY_SILENT_S = 5.0
LIST_REPLICAS = ("INFO", "replication")

_REPLICA = re.compile(r"slave\d+:(.*?),state=(\w+),offset=(\d+),lag=(-?\d+)")


def relies_on_replica(info: Mapping[str, str]) -> bool:
    """Return whether a single server keeps its only other copy on a replica. An offset shows that it has had one."""
    return info.get("aof_enabled") == "0" and any(
        info.get(name, "0") != "0" for name in ("connected_slaves", "master_repl_offset")
    )


@dataclass(slots=True)
class PrimaryReport:
    """One primary's last report on its replicas. The times are monotonic."""

    attached: int = 0
    #: For each replica that has finished syncing, the seconds since its last acknowledgement.
    lags: dict[str, int] = field(default_factory=dict)
    #: The replication ID, which changes when the server becomes a primary again.
    history: str = ""
    #: Whether it has become a replica. A cluster node then still answers a WAIT that it had begun.
    demoted: bool = False
    read_at: float = -math.inf
    #: When an awaited replica last disconnected, and since when the sentinels have seen more replicas than the primary.
    left_at: float = -math.inf
    gap_since: float | None = None
    #: The last result of `needed`, and the last one that the sentinels did not doubt.
    count: int = 0
    agreed: int = 0

    def update(self, info: Reply, now: float) -> None:
        """Take the reply to `LIST_REPLICAS`. A server that hides its replicas has none to wait for."""
        text = info if isinstance(info, str) else ""
        replicas, history = _REPLICA.findall(text), text.partition("master_replid:")[2][:40]
        # The offset is 0 while a replica loads its snapshot.
        lags = {name: int(lag) for name, state, offset, lag in replicas if state == "online" and offset != "0"}
        # Numbers would not show that one replica has left as another has joined.
        left = [lag for name, lag in self.lags.items() if name not in lags]
        # A replica that was already left out causes no second pause.
        if left and history == self.history and (min(left) < SILENT_S or self.count > self.heard(SILENT_S)):
            self.left_at = now
        if now - self.read_at > SILENT_S:
            # While this client was idle, the gap may have closed and opened again.
            self.gap_since = None
        self.demoted = "role:slave" in text
        self.attached, self.lags, self.history, self.read_at = len(replicas), lags, history, now

    def heard(self, seconds: float) -> int:
        return sum(lag < seconds for lag in self.lags.values())

    def needed(self, standbys: Standbys | None, now: float) -> int:
        """Return how many replicas must confirm a write."""
        self.count = self._needed(standbys, now)
        return self.count

    def _needed(self, standbys: Standbys | None, now: float) -> int:
        if self.demoted or self._may_be_replaced(standbys.linked if standbys else 0, now):
            return len(self.lags) + 1
        if standbys is None:
            return self.heard(SILENT_S)
        # A cut-off primary also sees silent replicas, so they count for as long as they look alive from outside.
        silent_too = len(self.lags) if standbys.addresses is not None else self.heard(SURELY_SILENT_S)
        count = max(self.heard(SILENT_S) - standbys.never_promoted, min(silent_too, standbys.live))
        if standbys.in_doubt:
            return max(count, standbys.live, self.agreed, min(1, standbys.known))
        self.agreed = count
        return count

    def _may_be_replaced(self, linked: int, now: float) -> bool:
        """A replica that has just left may have been promoted. Clients learn that within `SILENT_S`."""
        if linked <= self.attached:
            self.gap_since = None
        elif self.gap_since is None:
            self.gap_since = now
        return now - self.left_at < SILENT_S or (self.gap_since is not None and now - self.gap_since < SILENT_S)


class ReplicaCount:
    """Counts the replicas of each primary of ``servers``."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._reports: defaultdict[Address | None, PrimaryReport] = defaultdict(PrimaryReport)

    def has_none(self, prefix: str) -> bool:
        """Return whether the shard with ``prefix`` is known to have no replica to wait for."""
        report = self._reports[server := self._servers.owner(prefix)]
        return not report.count and time.monotonic() - report.read_at < FRESH_S and not self._count(server)

    async def expected(self, prefix: str, link: Link) -> int:
        """Return how many replicas to wait for. Only `after_wait` says if they suffice. Raises untranslated errors."""
        if self.has_none(prefix):
            return 0
        if count := self._reports[self._servers.owner(prefix)].count:
            return self._capped(count)
        # The key leads the connection to the shard's current primary.
        _, info = await link.pipeline([("EXISTS", prefix), LIST_REPLICAS])
        return self.after_wait(link, info)

    def after_wait(self, link: Link, info: Reply) -> int:
        """Return how many replicas must have confirmed, given the reply to `LIST_REPLICAS` that followed the wait."""
        report, primaries = self._reports[link.server], self._servers.primaries
        report.update(info, time.monotonic())
        if primaries and report.heard(SILENT_S) < len(report.lags):
            standbys = primaries.standbys(link.server)
            if standbys and standbys.addresses and len(standbys.addresses) > report.heard(SILENT_S):
                # Keep knowing that the silent replica is down, until the cluster says so too.
                primaries.request_refresh()
        return self._count(link.server)

    def _count(self, server: Address | None) -> int:
        primaries = self._servers.primaries
        standbys = primaries.standbys(server) if primaries else None
        return self._capped(self._reports[server].needed(standbys, time.monotonic()))

    def _capped(self, count: int) -> int:
        """Nothing tells which replica a provider would promote. They choose the one with the most writes."""
        return count if self._servers.primaries else min(1, count)
