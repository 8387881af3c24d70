"""Faults for the cluster node that owns a slot, including the recovery. Each takes a few seconds."""

from __future__ import annotations

import time
from collections.abc import Callable

from tests.support.eventually import eventually_sync
from tests.support.servers import Server
from tests.support.steady_work import frozen, killed
from tests.support.topologies import Cluster, ask

__all__ = ["FAULTS", "lost"]

#: Injects a fault into the owner of a slot and repairs it. Returns the monotonic time at which the slot was served
#: again.
Fault = Callable[[Cluster, Server, int], float]


def _wait_for_promotion(replica: Server) -> float:
    """Wait until the replica is a primary, and return the monotonic time."""
    eventually_sync(lambda: ask(replica, "ROLE")[0] == "master", timeout=40)
    return time.monotonic()


def lost(how: Callable[[Server], Callable[[], None]]) -> Fault:
    """A fault that makes the primary unavailable until its replica has taken over."""

    def fault(cluster: Cluster, server: Server, slot: int) -> float:
        replica = cluster.replica(server)
        heal = how(server)
        try:
            return _wait_for_promotion(replica)
        finally:
            heal()

    return fault


def _manual_failover(*how: str) -> Fault:
    """A manual failover with CLUSTER FAILOVER."""

    def fault(cluster: Cluster, server: Server, slot: int) -> float:
        replica = cluster.replica(server)
        ask(replica, "CLUSTER", "FAILOVER", *how)
        return _wait_for_promotion(replica)

    return fault


def _other_primary(cluster: Cluster, server: Server) -> Server:
    """Another primary."""
    return next(node for node in cluster.nodes if ask(node, "ROLE")[0] == "master" and node is not server)


def _stalled_migration(cluster: Cluster, server: Server, slot: int) -> float:
    """Split the keys of a slot between two nodes for a second, then finish the migration."""
    target = _other_primary(cluster, server)
    cluster.begin_move(slot, target)
    keys = ask(server, "CLUSTER", "GETKEYSINSLOT", slot, 5)
    ask(server, "MIGRATE", "127.0.0.1", target.port, "", 0, 10000, "KEYS", *keys)
    time.sleep(1.0)
    cluster.end_move(slot, server, target)
    return time.monotonic()


def _atomic_migration(cluster: Cluster, server: Server, slot: int) -> float:
    """Migrate a slot atomically."""
    cluster.move_at_once(slot, _other_primary(cluster, server))
    return time.monotonic()


def _aborted_migration(cluster: Cluster, server: Server, slot: int) -> float:
    """Start a slot migration, then abort it."""
    target = _other_primary(cluster, server)
    cluster.begin_move(slot, target)
    time.sleep(1.0)
    for node in (server, target):
        ask(node, "CLUSTER", "SETSLOT", slot, "STABLE")
    return time.monotonic()


def _freeze_primary_and_replica(cluster: Cluster, server: Server, slot: int) -> float:
    """Freeze the primary and its replica, so that no node can take over."""
    heal = [frozen(cluster.replica(server)), frozen(server)]
    time.sleep(4.0)
    for resume in heal:
        resume()
    return time.monotonic()


FAULTS = {
    "killed": lost(killed),
    "frozen": lost(frozen),
    "failover": _manual_failover(),
    "forced failover": _manual_failover("FORCE"),
    "takeover": _manual_failover("TAKEOVER"),
    "half moved": _stalled_migration,
    "moved at once": _atomic_migration,
    "not moved": _aborted_migration,
    "all copies away": _freeze_primary_and_replica,
}
