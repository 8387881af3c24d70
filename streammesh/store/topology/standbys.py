"""The replicas that may replace a primary, according to the sentinels or a cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from streammesh.store.topology.topology_url import Address

#: A replica that has not answered for this long is down. Sentinels and primaries hear from it every second.
SILENT_S = 3.0
#: Shorter, so that a partition raises doubt before it makes the replicas look down.
DOUBT_S = 1.5


@dataclass(frozen=True, slots=True)
class Standbys:
    """The ``known`` replicas that may replace a primary, of which ``live`` are up.

    Only sentinels report ``linked``, the number of replicas that they last saw in sync, of which ``never_promoted``
    have priority 0. They are ``in_doubt`` if a failover is in progress, or could be without their knowledge. Only a
    cluster reports the ``addresses``.
    """

    known: int
    live: int
    linked: int = 0
    never_promoted: int = 0
    in_doubt: bool = False
    addresses: frozenset[Address] | None = None


def seen_by_sentinel(
    primary: Mapping[str, Any], replicas: Sequence[Mapping[str, Any]] | None, sentinels: Sequence[Mapping[str, Any]]
) -> Standbys:
    """Summarize SENTINEL MASTER, REPLICAS and SENTINELS. ``replicas`` is None if the user may not list them."""

    def silent(server: Mapping[str, Any], seconds: float) -> bool:
        return int(server.get("last-ok-ping-reply", 0)) > 1000 * seconds

    # A majority of the sentinels can promote a replica without the one that answers here.
    outvoted = 2 * sum(silent(sentinel, DOUBT_S) for sentinel in sentinels) > len(sentinels) + 1
    in_doubt = outvoted or silent(primary, DOUBT_S) or "failover_in_progress" in primary.get("flags", "")
    if replicas is None:
        count = int(primary.get("num-slaves", 0))
        return Standbys(count, count, in_doubt=in_doubt)
    known = [replica for replica in replicas if replica.get("slave-priority") != "0"]
    linked = [one for one in replicas if one.get("master-link-status") == "ok" and not silent(one, SILENT_S)]
    live = sum(not silent(replica, SILENT_S) for replica in known)
    return Standbys(len(known), live, len(linked), sum(one not in known for one in linked), in_doubt)
