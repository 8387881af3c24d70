"""For the default durability, decides how many replicas must confirm a write.

A write waits for each replica that could replace the primary, but not for one that is down or still syncing. To the
primary, a dead replica looks like its own partition or replacement, so the sentinels or the cluster must agree.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from streammesh.store.link import Link, Reply
from streammesh.store.server_of_key import Servers
from streammesh.store.topology.standbys import SILENT_S, Standbys
from streammesh.store.topology.topology_url import Address

#: How long a primary's list of replicas is reused.
FRESH_S = 1.0
#: A primary rounds each replica's lag up by as much as two seconds. At this lag, a sentinel has noticed a partition.
SURELY_SILENT_S = 5.0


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
    lags: tuple[int, ...] = ()
    read_at: float = -math.inf
    outdated: bool = True
    #: How many were attached before one left, and since when it has been missing.
    expected: int = 0
    missing_since: float | None = None
    #: The last count that the sentinels did not doubt.
    agreed: int = 0

    def update(self, info: Reply, now: float) -> None:
        """Take the reply to INFO replication. A server that hides its replicas has none to wait for."""
        lines = (line.partition(":") for line in (info.splitlines() if isinstance(info, str) else ()))
        replicas = [
            dict(pair.partition("=")[::2] for pair in text.split(","))
            for name, _, text in lines
            if name.removeprefix("slave").isdecimal()
        ]
        # The offset is 0 while a replica loads its snapshot.
        synced = [one for one in replicas if one.get("state") == "online" and one.get("offset") != "0"]
        if now - self.read_at > SILENT_S:
            # While this client was idle, the replica may have returned and left again.
            self.missing_since = None
        self.attached, self.lags = len(replicas), tuple(int(one.get("lag", 0)) for one in synced)
        self.read_at, self.outdated = now, False

    def heard(self, seconds: float) -> int:
        return sum(lag < seconds for lag in self.lags)

    def needed(self, standbys: Standbys | None, now: float) -> int:
        """Return how many replicas must confirm a write."""
        just_left = self._just_left(standbys and standbys.linked, now)
        if standbys is None:
            return self.heard(SILENT_S) + just_left
        if standbys.in_doubt:
            return max(standbys.live, self.agreed, min(1, standbys.known))
        if standbys.addresses is not None:
            # A cut-off primary also sees silent replicas, so they count for as long as they look alive from here.
            return max(self.heard(SILENT_S), min(len(self.lags) + just_left, standbys.live))
        self.agreed = min(self.heard(SURELY_SILENT_S) + just_left, standbys.live)
        return self.agreed

    def _just_left(self, linked: int | None, now: float) -> int:
        """A replica that has just left may have been promoted. Clients learn that within `SILENT_S`."""
        missing = max(self.expected, linked or 0) - self.attached
        if missing <= 0:
            self.missing_since = None
        elif self.missing_since is None:
            self.missing_since = now
        if self.missing_since is not None and now - self.missing_since < SILENT_S:
            return missing
        self.expected = self.attached
        return 0


class ReplicaCount:
    """Counts the replicas of each primary of ``servers``."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._reports: defaultdict[Address | None, PrimaryReport] = defaultdict(PrimaryReport)

    def known(self, prefix: str) -> int | None:
        """Return how many replicas must confirm a write to the shard with ``prefix``, or None if that needs a call."""
        report = self._reports[server := self._servers.owner(prefix)]
        return None if report.outdated or time.monotonic() - report.read_at > FRESH_S else self._count(server)

    async def needed(self, prefix: str, link: Link) -> int:
        """Like `known`, but ask the primary if needed. Raises untranslated errors."""
        if (count := self.known(prefix)) is not None:
            return count
        # The key leads the connection to the shard's current primary.
        _, info = await link.pipeline([("EXISTS", prefix), ("INFO", "replication")])
        report = self._reports[link.server]
        report.update(info, time.monotonic())
        primaries = self._servers.primaries
        standbys = primaries and primaries.standbys(link.server)
        if primaries and standbys and standbys.addresses and report.heard(SILENT_S) < len(report.lags):
            # Keep knowing that the silent replica is down, until the cluster says so too.
            primaries.request_refresh()
        return self._count(link.server)

    def recount(self, prefix: str) -> None:
        """After a missed confirmation, ask again. Another sentinel or node may already know of a new primary."""
        self._reports[self._servers.owner(prefix)].outdated = True
        if self._servers.primaries is not None:
            self._servers.primaries.request_refresh()

    def _count(self, server: Address | None) -> int:
        primaries = self._servers.primaries
        count = self._reports[server].needed(primaries and primaries.standbys(server), time.monotonic())
        # Nothing tells which replica a provider would promote. They choose the one with the most writes.
        return count if primaries else min(1, count)
