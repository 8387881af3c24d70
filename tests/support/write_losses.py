"""Servers that lose acknowledged writes. Each loss is a context manager, and what is written in its block is lost."""

import asyncio
import shutil
import signal
import threading
import time
from contextlib import contextmanager, suppress

import redis

from tests.chaos.proxy import Proxy
from tests.support.eventually import eventually_sync
from tests.support.servers import Server
from tests.support.topologies import Cluster, Sentinels, ask

SYNCED = {"appendonly": "yes", "appendfsync": "always"}


def _has(server, section, *lines):
    eventually_sync(lambda: set(lines) <= set(ask(server, "INFO", section, timeout=30).split()), timeout=60)


@contextmanager
def power_cut(server):
    """Kill the server after the block, cut its append-only file back, and leave it stopped."""
    log = max(server.directory.glob("appendonlydir/*.incr.aof"), key=lambda path: int(path.name.split(".")[2]))
    size = log.stat().st_size
    yield
    server.kill()
    with log.open("r+b") as file:
        # A few more bytes leave a torn command.
        file.truncate(min(size + 9, log.stat().st_size))


class LossyServer:
    """One primary. A promoted replica takes over its port, as it would take over a floating address."""

    def __init__(self, folder):
        self._folder, self._count, self._snapshots = folder, 0, []
        self._server = self._new()
        self.url = self._server.url

    def _new(self):
        self._count += 1
        (folder := self._folder / f"redis-{self._count}").mkdir()
        options = {"repl-diskless-sync-delay": "0", "auto-aof-rewrite-percentage": "0"}
        return Server("valkey", folder, options)

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self._server.kill()

    def _start_log(self):
        ask(self._server, "CONFIG", "SET", "appendonly", "yes")
        _has(self._server, "persistence", "aof_enabled:1", "aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0")

    @contextmanager
    def cut(self, chance):
        with power_cut(self._server):
            yield
        self._server.start()

    @contextmanager
    def failover(self, chance):
        replica = self._new()
        replica.start(appendonly="no", replicaof=f"127.0.0.1 {self._server.port}")
        try:
            _has(replica, "replication", "master_link_status:up")
            ask(replica, "REPLICAOF", "NO", "ONE")
            yield
        finally:
            old, self._server = self._server, replica
            old.kill()
        ask(replica, "CONFIG", "SET", "port", old.port)
        replica.port = old.port
        self._start_log()

    @contextmanager
    def restore(self, chance):
        """Restore one of the last two snapshots. The older one may hold writes that another loss has undone."""
        dump = self._server.directory / "dump.rdb"
        ask(self._server, "SAVE", timeout=60)
        self._snapshots = [*self._snapshots[-1:], dump.read_bytes()]
        yield
        self._server.kill()
        shutil.rmtree(self._server.directory / "appendonlydir")
        dump.write_bytes(chance.choice(self._snapshots))
        self._server.start(appendonly="no")
        self._start_log()


class LossyCluster(Cluster):
    """Three primaries, of which one at a time goes back."""

    def __init__(self, folder, options=None):
        super().__init__("valkey", folder / "nodes", timeout=20_000, options=options)

    @contextmanager
    def failover(self, chance):
        primary = self.owner(chance.randrange(16384))
        replica = self.replica(primary)
        # With a wrong password, the replica cannot connect again.
        ask(replica, "CONFIG", "SET", "masterauth", "wrong")
        ask(replica, "CLIENT", "KILL", "TYPE", "master")
        yield
        primary.kill()
        ask(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        ask(replica, "CONFIG", "SET", "masterauth", "")
        primary.start()
        _has(primary, "replication", "role:slave", "master_link_status:up")
        self.settled()


def _promoted(replicas):
    eventually_sync(lambda: any(ask(node, "ROLE", timeout=30)[0] == "master" for node in replicas), timeout=90)


@contextmanager
def _frozen_until_replaced(primary, replicas, chance):
    """The primary wakes before all replicas have left it. The block runs before or after that."""
    primary.freeze()
    if early := chance.random() < 0.5:
        yield
    _promoted(replicas)
    primary.thaw()
    if not early:
        yield


class ElectingCluster(Cluster):
    """Three primaries with two replicas each, which sync every write and elect a new primary by themselves."""

    def __init__(self, folder):
        # A new primary briefly has no replica, and would get one from another shard for good.
        options = SYNCED | {"cluster-migration-barrier": "9"}
        super().__init__("valkey", folder / "nodes", replicas=2, timeout=3000, options=options)

    def _group(self, chance):
        """Return a primary that holds shards, and its replicas."""
        primary = self.owner(chance.randrange(16384))
        port = self._replication_port(primary)
        return primary, [node for node in self.nodes if ask(node, "ROLE", timeout=30)[2] == port]

    def _replication_port(self, node):
        return node.port

    def _rejoined(self):
        def whole():
            time.sleep(0.2)
            roles = [ask(node, "ROLE", timeout=30) for node in self.nodes]
            return [len(role[2]) for role in roles if role[0] == "master"] == [2, 2, 2]

        eventually_sync(whole, timeout=90, what="each primary has two replicas")
        self.settled()

    @contextmanager
    def crash(self, chance):
        old, replicas = self._group(chance)
        yield
        old.kill()
        _promoted(replicas)
        time.sleep(chance.choice([0, 9]))
        old.start()
        self._rejoined()

    @contextmanager
    def planned(self, chance):
        _, replicas = self._group(chance)
        ask(chance.choice(replicas), "CLUSTER", "FAILOVER")
        yield
        self._rejoined()

    @contextmanager
    def freeze(self, chance):
        with _frozen_until_replaced(*self._group(chance), chance):
            yield
        self._rejoined()

    def kill_for_good(self, role, chance):
        primary, replicas = self._group(chance)
        (primary if role == "primary" else chance.choice(replicas)).kill()


class PartitionedCluster(ElectingCluster):
    """The replicas reach their primary through a proxy, and clients reach it directly."""

    def start(self):
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._proxies = {node: self._on_loop(Proxy(node.port).__aenter__()).result() for node in self.nodes}
        for node, proxy in self._proxies.items():
            node._options |= {"cluster-announce-port": str(proxy.port), "cluster-announce-client-port": str(node.port)}
            # The default, with which a cut-off primary keeps the connections of its replicas.
            node._options["repl-timeout"] = "60"
        super().start()
        ports = {proxy.port for proxy in self._proxies.values()}
        eventually_sync(lambda: all(ask(node, "ROLE")[2] in ports for node in self.nodes[self.count :]), timeout=60)
        self._rejoined()

    def stop(self):
        super().stop()
        for proxy in self._proxies.values():
            self._on_loop(proxy.__aexit__()).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _on_loop(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def _replication_port(self, node):
        return self._proxies[node].port

    @contextmanager
    def partition(self, chance):
        """Cut a primary off from all other nodes. It does not notice, and accepts writes even after its replacement."""
        old, replicas = self._group(chance)
        silence = self._on_loop(self._proxies[old].swallow(600))
        ask(old, "DEBUG", "PAUSE-CRON", 1, timeout=30)
        ask(old, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2, timeout=30)
        yield
        _promoted(replicas)
        time.sleep(chance.choice([0, 1, 3]))
        ask(old, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", -1, timeout=30)
        ask(old, "DEBUG", "PAUSE-CRON", 0, timeout=30)
        silence.cancel()
        self._rejoined()


class LossySentinels(Sentinels):
    """A primary and two replicas that sync every write. The sentinels notice each fault, and choose the new primary."""

    settings = (
        "sentinel down-after-milliseconds mesh 2000",
        "sentinel auth-user mesh servers",
        "sentinel auth-pass mesh secret",
    )

    def __init__(self, folder):
        (users := folder / "users.acl").write_text("user servers on >secret ~* &* +@all\n")
        options = SYNCED | {"aclfile": str(users), "masteruser": "servers", "masterauth": "secret"}
        super().__init__("valkey", folder / "nodes", options=options)
        #: A client with this URL stays with an isolated primary.
        self.minority_url = f"redis+sentinel://127.0.0.1:{self.ports[-1]}/mesh"

    def _successor(self, old):
        def elected():
            time.sleep(0.1)
            return (new := self.primary()) is not old and new

        return eventually_sync(elected, timeout=90, what="the sentinels have chosen another primary")

    def _rejoined(self):
        def agree():
            time.sleep(0.1)
            # The sentinels may have replaced the new primary too.
            primary, *others = {self.primary(asked) for asked in range(3)}
            return not others and all(
                ask(node, "ROLE")[2:4] == [primary.port, "connected"] for node in {*self.nodes} - {primary}
            )

        eventually_sync(agree, timeout=90, what="the sentinels agree, and both replicas are connected")

    @contextmanager
    def crash(self, chance, pause=0):
        """Lose only the writes that are on their way."""
        old = self.primary()
        yield
        old.kill()
        new = self._successor(old)
        time.sleep(pause)
        old.start(replicaof=f"127.0.0.1 {new.port}")
        self._rejoined()

    @contextmanager
    def long_crash(self, chance):
        """The other two servers work alone for a while."""
        with self.crash(chance, pause=9):
            yield

    @contextmanager
    def stale_replica(self, chance):
        """One replica is cut off until the others work without it. It can connect again as the primary dies."""
        stale = chance.choice(self._replicas(self.primary()))
        ask(stale, "CONFIG", "SET", "masterauth", "wrong", timeout=30)
        ask(stale, "CLIENT", "KILL", "TYPE", "master", timeout=30)
        time.sleep(7)
        with self.crash(chance):
            yield
            ask(stale, "CONFIG", "SET", "masterauth", "secret", timeout=30)

    @contextmanager
    def planned(self, chance):
        def started():
            time.sleep(0.1)
            with suppress(redis.ResponseError):  # The sentinel does not know a good replica yet.
                self.failover()
                return True

        old = self.primary()
        eventually_sync(started, timeout=90)
        yield
        self._successor(old)
        self._rejoined()

    @contextmanager
    def freeze(self, chance):
        old = self.primary()
        with _frozen_until_replaced(old, self._replicas(old), chance):
            yield
        self._successor(old)
        self._rejoined()

    def _replicas(self, primary):
        return [node for node in self.nodes if node is not primary]

    def kill_for_good(self, role, chance):
        primary = self.primary()
        (primary if role == "primary" else chance.choice(self._replicas(primary))).kill()

    @contextmanager
    def isolation(self, chance):
        """Cut the primary and one sentinel off from the other servers. Two primaries then accept writes."""
        old, minority = self.primary(), self._sentinels[-1]
        minority.send_signal(signal.SIGSTOP)
        ask(old, "ACL", "SETUSER", "servers", "-@all", timeout=30)
        ask(old, "CLIENT", "KILL", "USER", "servers", timeout=30)
        yield
        new = self._successor(old)
        # The longest split outlasts a lease.
        time.sleep(chance.choice([0, 0.5, 1, 2, 3, 12]))
        ask(old, "ACL", "SETUSER", "servers", "+@all", timeout=30)
        # The sentinels would take ten seconds more. Unlike them, this leaves the clients connected.
        ask(old, "REPLICAOF", "127.0.0.1", new.port, timeout=30)
        minority.send_signal(signal.SIGCONT)
        self._rejoined()
