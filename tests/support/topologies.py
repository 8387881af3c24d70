"""Redis Cluster and Sentinel deployments on loopback.

The `nodes.conf` files and sentinel configurations are written in advance, so startup does not wait for gossip. Cluster
primaries reject writes during their first two seconds.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha1
from pathlib import Path
from typing import Any, Self

import redis

from streammesh.wire.hash_slots import SLOTS
from tests.support.eventually import eventually_sync
from tests.support.servers import Clock, Server, find_binary, free_port

__all__ = ["Cluster", "Sentinels", "ask"]

#: Replicas sync immediately, and detect a lost primary quickly.
_REPLICATED = {
    "appendonly": "no",
    "repl-diskless-sync": "yes",
    "repl-diskless-sync-delay": "0",
    "repl-ping-replica-period": "1",
    "repl-timeout": "5",
}


def ask(server: Server, *words: Any, timeout: float = 2.0) -> Any:
    """Send one command to one server, and return the raw reply."""
    with redis.Redis(port=server.port, protocol=2, decode_responses=True, socket_timeout=timeout) as client:
        client.response_callbacks.clear()
        return client.execute_command(*words)


def _role(server: Server) -> str:
    with suppress(redis.RedisError):
        return str(ask(server, "ROLE", timeout=0.5)[0])
    return ""


class _ServerGroup:
    """A group of servers that a ``with`` block starts and stops."""

    nodes: list[Server]

    def start(self) -> None:
        raise NotImplementedError

    def stop(self) -> None:
        for node in self.nodes:
            if node.running:
                os.kill(node.pid, signal.SIGCONT)
                node.kill()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def _server(flavour: str, folder: Path, options: dict[str, str], clock: Clock | None = None) -> Server:
    folder.mkdir(parents=True)
    return Server(flavour, folder, _REPLICATED | options, clock=clock)


class Cluster(_ServerGroup):
    """A cluster of ``primaries`` nodes with ``replicas`` replicas each.

    Primary i owns the i-th slot range, and its first replica is node primaries + i. A node counts as failed after
    ``timeout`` ms without a reply. The last primary uses ``clock``.
    """

    def __init__(
        self,
        flavour: str,
        folder: Path,
        *,
        primaries: int = 3,
        replicas: int = 1,
        timeout: int = 1000,
        clock: Clock | None = None,
        options: dict[str, str] | None = None,
    ) -> None:
        self.count = primaries
        options = {
            "cluster-enabled": "yes",
            "cluster-config-file": "nodes.conf",
            "cluster-node-timeout": str(timeout),
            "cluster-require-full-coverage": "no",
            "cluster-replica-validity-factor": "0",
            **(options or {}),
        }
        self.nodes = []
        self._bus = [free_port() for _ in range(primaries * (1 + replicas))]
        for at, bus in enumerate(self._bus):
            own = options | {"cluster-port": str(bus)}
            self.nodes.append(_server(flavour, folder / f"node-{at}", own, clock if at == primaries - 1 else None))

    def start(self) -> None:
        ids = [sha1(str(node.port).encode()).hexdigest() for node in self.nodes]
        bounds = [round(at * SLOTS / self.count) for at in range(self.count + 1)]
        for node in self.nodes:
            lines = []
            for at, other in enumerate(self.nodes):
                primary = at < self.count
                flags = ("myself," if other is node else "") + (
                    "master - " if primary else f"slave {ids[at % self.count]} "
                )
                slots = f" {bounds[at]}-{bounds[at + 1] - 1}" if primary else ""
                where = f"127.0.0.1:{other.port}@{self._bus[at]}"
                lines.append(f"{ids[at]} {where} {flags}0 0 {at % self.count + 1} connected{slots}\n")
            lines.append(f"vars currentEpoch {self.count} lastVoteEpoch 0\n")
            (node.directory / "nodes.conf").write_text("".join(lines))
            node.start()
        self.settled()

    def settled(self) -> None:
        """Wait until all slots are served and every replica is in sync."""

        def healthy(node: Server) -> bool:
            if not ask(node, "CLUSTER", "INFO").startswith("cluster_state:ok"):
                return False
            role = ask(node, "ROLE")
            return role[0] == "master" or role[3] == "connected"

        def all_healthy() -> bool:
            if all(map(healthy, self.nodes)):
                return True
            # Each poll connects to every node. Without a pause, polling would starve the test.
            time.sleep(0.2)
            return False

        eventually_sync(all_healthy, timeout=60, what="the cluster is healthy")

    def primary(self) -> Server:
        """One of the primaries."""
        return next(node for node in self.nodes if node.running and _role(node) == "master")

    def owner(self, slot: int) -> Server:
        """The primary that holds ``slot``."""
        best: tuple[int, Server] | None = None
        for node in self.nodes:
            if _role(node) != "master":
                continue
            mine = next(line for line in ask(node, "CLUSTER", "NODES").splitlines() if "myself" in line).split()
            for part in mine[8:]:
                first, _, last = part.partition("-")
                if not part.startswith("[") and int(first) <= slot <= int(last or first):
                    best = max(best or (0, node), (int(mine[6]), node), key=lambda pair: pair[0])
        assert best is not None, f"no node owns slot {slot}"
        return best[1]

    def replica(self, primary: Server) -> Server:
        """A replica of that primary."""
        return next(
            node for node in self.nodes if (role := ask(node, "ROLE"))[0] == "slave" and role[2] == primary.port
        )

    def begin_move(self, slot: int, to: Server) -> Server:
        """Start a key-by-key slot migration, and return the source node."""
        source = self.owner(slot)
        ask(to, "CLUSTER", "SETSLOT", slot, "IMPORTING", ask(source, "CLUSTER", "MYID"))
        ask(source, "CLUSTER", "SETSLOT", slot, "MIGRATING", ask(to, "CLUSTER", "MYID"))
        return source

    def end_move(self, slot: int, source: Server, to: Server) -> None:
        """Migrate the slot's keys in batches, then announce the new owner to all primaries."""
        while keys := ask(source, "CLUSTER", "GETKEYSINSLOT", slot, 10):
            ask(source, "MIGRATE", "127.0.0.1", to.port, "", 0, 10000, "KEYS", *keys, timeout=15)
        others = (other for other in self.nodes if _role(other) == "master" and other not in (source, to))
        for node in (to, source, *others):
            ask(node, "CLUSTER", "SETSLOT", slot, "NODE", ask(to, "CLUSTER", "MYID"))

    def move_at_once(self, slot: int, to: Server) -> None:
        """Migrate a slot atomically, which needs Valkey 9, and wait until the migration has finished."""
        ask(self.owner(slot), "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", ask(to, "CLUSTER", "MYID"))
        eventually_sync(lambda: self.owner(slot) is to, timeout=20, what="the slot has moved")

    def move(self, slot: int, to: Server) -> None:
        """Migrate a slot key by key."""
        self.end_move(slot, self.begin_move(slot, to), to)

    @property
    def scratch(self) -> str:
        """Like `Server.scratch`, but a cluster has only one database."""
        return self.url

    def clear(self) -> None:
        """Delete all keys."""
        for node in self.nodes[: self.count]:
            ask(node, "FLUSHALL", "ASYNC")

    @property
    def url(self) -> str:
        return "redis+cluster://" + ",".join(f"127.0.0.1:{node.port}" for node in self.nodes[: self.count])


class Sentinels(_ServerGroup):
    """A primary with ``replicas``, and three sentinels that watch it as `mesh`."""

    #: More lines for each sentinel's configuration.
    settings: Sequence[str] = ()

    def __init__(self, flavour: str, folder: Path, *, replicas: int = 2, options: dict[str, str] | None = None) -> None:
        self.nodes = [_server(flavour, folder / f"node-{at}", options or {}) for at in range(1 + replicas)]
        self._binary = find_binary(flavour)
        self._folder = folder
        self.ports = [free_port() for _ in range(3)]
        self._sentinels: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        first, *others = self.nodes
        for node in self.nodes:
            node.start()
        for node in others:
            ask(node, "REPLICAOF", "127.0.0.1", first.port)
        # The primary lists a replica as online while that replica is still loading the snapshot.
        eventually_sync(lambda: all(ask(node, "ROLE")[3] == "connected" for node in others), timeout=20)
        ids = {port: sha1(str(port).encode()).hexdigest() for port in self.ports}
        for port in self.ports:
            lines = [
                f"port {port}",
                "bind 127.0.0.1",
                f"sentinel myid {ids[port]}",
                f"sentinel monitor mesh 127.0.0.1 {first.port} 2",
                "sentinel down-after-milliseconds mesh 1000",
                "sentinel failover-timeout mesh 3000",
                *self.settings,
                *(f"sentinel known-replica mesh 127.0.0.1 {node.port}" for node in others),
                *(f"sentinel known-sentinel mesh 127.0.0.1 {other} {ids[other]}" for other in ids if other != port),
            ]
            path = self._folder / f"sentinel-{port}.conf"
            path.write_text("\n".join(lines) + "\n")
            with path.with_suffix(".log").open("wb") as log:
                command: Sequence[str] = [str(self._binary), str(path), "--sentinel"]
                self._sentinels.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        for port in self.ports:
            eventually_sync(partial(self._has_quorum, port), timeout=20, what="the sentinels agree")

    def _has_quorum(self, port: int) -> bool:
        with suppress(redis.RedisError), redis.Redis(port=port, protocol=2, decode_responses=True) as client:
            return "OK" in str(client.execute_command("SENTINEL", "CKQUORUM", "mesh"))
        return False

    def stop(self) -> None:
        for sentinel in self._sentinels:
            sentinel.kill()
            sentinel.wait()
        super().stop()

    def kill_sentinels(self, count: int = 3) -> None:
        """Kill the first ``count`` sentinels."""
        for sentinel in self._sentinels[:count]:
            sentinel.kill()
            sentinel.wait()

    def primary(self, asked: int = 0) -> Server:
        """The primary according to sentinel ``asked``, once that server also reports the primary role."""

        def named() -> Server | None:
            with redis.Redis(port=self.ports[asked], protocol=2, decode_responses=True) as client:
                port = int(client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mesh")[1])
            found = next(node for node in self.nodes if node.port == port)
            return found if _role(found) == "master" else None

        return eventually_sync(named, timeout=20) or self.nodes[0]

    def failover(self) -> None:
        """Make the sentinels replace a healthy primary."""
        with redis.Redis(port=self.ports[0], protocol=2) as client:
            client.execute_command("SENTINEL", "FAILOVER", "mesh")

    @property
    def url(self) -> str:
        return f"redis+sentinel://{','.join(f'127.0.0.1:{port}' for port in self.ports)}/mesh"
