"""Sentinel and Cluster: URLs, routing, failovers and slot migration."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.errors import ConfigError, InvalidURL, ServerUnfit, StoreUnavailable
from streammesh.store.topology.topology_url import topology_url
from streammesh.wire.hash_slots import slot_of
from tests.support.closed_port import CLOSED, closed_address
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.steady_work import working
from tests.support.topologies import Cluster, Sentinels, ask


@pytest.mark.parametrize(
    ("url", "hosts", "service", "servers", "asked"),
    [
        (
            "redis+sentinel://a,b:1/mesh",
            [("a", 26379), ("b", 1)],
            "mesh",
            "redis://localhost/0",
            "redis://localhost/0",
        ),
        (
            "rediss+sentinel://u:p%40@[::1]:5/mesh/3?sentinel_password=s%2F&ssl_ca_certs=x&sentinel_ssl=false",
            [("::1", 5)],
            "mesh",
            "rediss://u:p%40@localhost/3?ssl_ca_certs=x",
            "redis://:s%2F@localhost/0",
        ),
        ("redis+cluster://a:7000,b", [("a", 7000), ("b", 6379)], "", "redis://localhost/0", "redis://localhost/0"),
    ],
)
def test_url_is_parsed_into_seed_hosts_and_connection_options(
    url: str, hosts: list[tuple[str, int]], service: str, servers: str, asked: str
) -> None:
    found = topology_url(url)
    assert found is not None
    assert (list(found.hosts), found.service, found.servers, found.asked) == (hosts, service, servers, asked)


def test_addresses_behind_nat_are_mapped() -> None:
    found = topology_url("redis+cluster://a?map=10.0.0.5:6379>localhost:16379&map=10.0.0.6:6379>localhost:16380")
    assert found is not None
    assert found.reached("10.0.0.6", 6379) == ("localhost", 16380)
    assert found.reached("10.0.0.7", 6379) == ("10.0.0.7", 6379)


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("redis+sentinel://a:1", "names no service"),
        ("redis+sentinel://a:x/mesh", "'a:x' is not a server address"),
        ("redis+sentinel://a/mesh/x", "'x' is not a number"),
        ("redis+cluster://a?sentinel_password=geheim", "sentinel_password is an option of redis"),
        ("redis+cluster://a?map=b", "expected map="),
        ("redis+cluster://a?colour=red", "there is no option 'colour'"),
        ("sentinel://a/mesh", "did you mean redis.sentinel"),
    ],
)
def test_invalid_url_raises_with_the_cause_but_no_password(url: str, cause: str) -> None:
    with pytest.raises(InvalidURL, match=cause) as refused:
        Mesh.connect(url)
    assert "geheim" not in str(refused.value)


async def test_connect_raises_if_the_url_does_not_match_the_redis_topology(
    server: Server, sentinels: Sentinels, cluster: Cluster, namespace: str
) -> None:
    wrong = {
        f"redis+sentinel://127.0.0.1:{server.port}/mesh": "is not a sentinel",
        f"redis+cluster://127.0.0.1:{server.port}": "is not a Redis Cluster",
        f"redis://127.0.0.1:{cluster.nodes[0].port}": "redis.cluster://",
        f"redis://127.0.0.1:{sentinels.ports[0]}": "redis.sentinel://",
        sentinels.url.replace("/mesh", "/other"): "do not monitor a service named 'other'",
    }
    for url, cause in wrong.items():
        with pytest.raises((ConfigError, ServerUnfit), match=cause):
            async with asyncio.timeout(30):
                await Mesh.connect(url, namespace=namespace).open()
    with pytest.raises(StoreUnavailable, match="each of the 2 sentinels"):
        await Mesh.connect(f"redis+sentinel://{CLOSED},{closed_address()}/mesh", patience=0.2).open()


@pytest.fixture(scope="module")
def sentinels(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sentinels]:
    with Sentinels("valkey", tmp_path_factory.mktemp("sentinels") / "set") as found:
        yield found


@pytest.mark.full
@pytest.mark.realtime
async def test_client_switches_to_the_new_primary_even_if_the_demoted_primary_still_answers(
    tmp_path: Path, namespace: str
) -> None:
    """The address moves to the new primary; connections to the old one stay open, and refuse every write."""
    servers = []
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        servers.append(Server("valkey", tmp_path / name))
        servers[-1].start()
    old, new = servers
    try:
        async with Line(old.port) as line, working(line.url, namespace) as work:
            await work.go_on(0.5)
            await work.finished()
            ask(new, "REPLICAOF", "127.0.0.1", old.port)
            await eventually(lambda: ask(new, "ROLE")[3:4] == ["connected"])
            line.redirect(new.port)
            ask(new, "REPLICAOF", "NO", "ONE")
            ask(old, "REPLICAOF", "127.0.0.1", new.port)
            await work.go_on(1.0)
            await work.finished()
            assert set(work.done) == set(work.sent)
            assert work.gap(0) < 2.0
    finally:
        for server in servers:
            server.kill()


@pytest.mark.skipif(not shutil.which("redis-cli"), reason="needs redis-cli on the PATH")
@pytest.mark.parametrize("durability", [None, "primary"])
async def test_the_advice_for_a_stalled_slot_migration_loses_no_run(
    cluster: Cluster, namespace: str, durability: str | None
) -> None:
    cluster.settled()
    async with Mesh.connect(cluster.url, namespace=namespace, patience=0.3, shards=1, durability=durability) as mesh:
        slot = slot_of(mesh.keys.prefix())
        source = cluster.owner(slot)
        other = next(one for one in cluster.nodes if ask(one, "ROLE")[0] == "master" and one is not source)
        runs = [await mesh.start("invoice", n=n) for n in range(20)]
        cluster.begin_move(slot, other)
        try:
            moved = [mesh.keys.run(run.id) for run in runs[::2]]
            assert ask(source, "MIGRATE", "127.0.0.1", other.port, "", 0, 30_000, "KEYS", *moved, timeout=30) == "OK"
            with pytest.raises(StoreUnavailable, match=f"slot {slot} .* is half moved") as raised:
                await mesh.registry.resume("anything")
            assert "SETSLOT" not in str(raised.value)
            [advice] = re.findall("`(.+)`", str(raised.value))
            subprocess.run([*advice.split(), f"127.0.0.1:{source.port}", "--cluster-yes"], check=True, timeout=120)
        finally:
            for node in (source, other):
                ask(node, "CLUSTER", "SETSLOT", slot, "STABLE")
    async with Mesh.connect(cluster.url, namespace=namespace) as mesh:
        assert [(await mesh.run(run.id).head()).state for run in runs] == ["queued"] * len(runs)


@pytest.mark.full
async def test_slot_migration_causes_no_errors_or_duplicates(cluster: Cluster, namespace: str) -> None:
    cluster.settled()
    # A migration that outlasts the lease, as on a busy machine, may repeat a task.
    async with working(cluster.url, namespace, lease=30.0) as work:
        keys = work.mesh.keys
        for shard in (0, 3):
            slot = slot_of(keys.prefix(shard))
            source = cluster.owner(slot)
            target = cluster.owner(
                slot_of(keys.prefix(next(n for n in range(6) if cluster.owner(slot_of(keys.prefix(n))) is not source)))
            )
            moving = asyncio.create_task(asyncio.to_thread(cluster.move, slot, target))
            await work.go_on(1.0)
            await moving
            assert cluster.owner(slot) is target
        await work.finished()
        assert set(work.done) == set(work.sent)
        assert max(work.done.values()) == 1


@pytest.mark.full
@pytest.mark.parametrize("dead", ["sentinel", "first shard", "another primary"])
async def test_a_client_that_connects_before_a_dead_primary_is_replaced_finds_the_new_one(
    tmp_path: Path, namespace: str, dead: str
) -> None:
    """Connecting starts with commands that have no key, so no key leads them to the new primary."""
    with (Sentinels if dead == "sentinel" else Cluster)("valkey", tmp_path / "servers") as servers:
        async with Mesh.connect(servers.url, namespace=namespace) as mesh:
            first, primaries = mesh.store.servers.owner(None), mesh.store.servers.all()
        _, port = next(other for other in primaries if other != first) if dead == "another primary" else first
        next(node for node in servers.nodes if node.port == port).kill()
        async with Mesh.connect(servers.url, namespace=namespace, patience=30) as mesh:
            assert port not in [port for _, port in await mesh.store.server_info()]
            assert await mesh.store.command("PING") == "PONG"
