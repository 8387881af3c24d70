"""Clients and agents on servers with the restrictions of hosted Redis, imitated by a proxy and by ACL rules."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
import redis

from streammesh import Agent, Mesh, Run
from streammesh.agent import agent_card
from streammesh.agent.claiming.claimer import ShardClaimer
from streammesh.errors import ConfigError, InvalidURL, ServerUnfit, StoreUnavailable, Unconfirmed
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.store import link
from streammesh.store.long_calls import MAX_ARGUMENTS, UNPACK, within_limit
from streammesh.store.topology import primaries
from streammesh.store.topology.topology_url import topology_url
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually
from tests.support.hosted_proxy import HostedProxy
from tests.support.servers import Server
from tests.support.topologies import Cluster, Sentinels, ask

pytestmark = pytest.mark.usefixtures("url")


def shop(**options) -> Agent:
    agent = Agent("shop", **options)

    @agent.capability("double")
    async def double(n: int) -> int:
        return 2 * n

    @agent.workflow("total")
    async def total(run: Run, count: int) -> int:
        return sum(await asyncio.gather(*(run.call("double", {"n": n}) for n in range(count))))

    return agent


@asynccontextmanager
async def serving(agent: Agent, mesh: Mesh, ready_file: Path | None = None) -> AsyncIterator[None]:
    work = asyncio.create_task(agent.serve(mesh, ready_file=ready_file))
    try:
        await eventually(lambda: agent.serving or (work.done() and work.result()), timeout=60)
        yield
    finally:
        agent.stop()
        await work


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("missing", ["CLIENT", "CLIENT SETNAME", "CLIENT ID", "CLIENT UNBLOCK", "CLIENT LIST"])
async def test_tasks_and_runs_work_without_the_redis_client_and_config_commands(
    server: Server, namespace, caplog, missing: str
) -> None:
    with HostedProxy(server.port, missing=[missing, "CONFIG"]) as proxy:
        async with Mesh.connect(proxy.url, namespace=namespace) as mesh, serving(shop(), mesh):
            assert await mesh.call("double", {"n": 4}, timeout=20) == 8
            assert await (await mesh.start("total", {"count": 3})).result(20) == 6
    assert warnings(caplog) == []


async def test_an_agent_works_if_the_acl_forbids_the_client_command(
    server: Server, namespace, caplog, tmp_path: Path
) -> None:
    ask(server, "ACL", "SETUSER", namespace, "on", ">pw", "~*", "+@all", "-client", "-config")
    url, ready = server.scratch.replace("://", f"://{namespace}:pw@"), tmp_path / "ready"
    async with Mesh.connect(url, namespace=namespace) as mesh, serving(shop(), mesh, ready):
        assert await (await mesh.start("total", {"count": 3})).result(20) == 6
        await eventually(ready.exists)
    assert warnings(caplog) == []


async def test_agent_is_not_declared_dead_if_redis_lacks_client_setname(server: Server, namespace, caplog) -> None:
    caplog.set_level(logging.INFO)
    with HostedProxy(server.port, missing=["CLIENT SETNAME"]) as proxy:
        async with Mesh.connect(proxy.url, namespace=namespace) as mesh, serving(shop(), mesh):
            await eventually(lambda: "only leases detect failures" in caplog.text)
            # Other agents declare a member of this set dead if no connection has its name.
            assert (await mesh.store.command("SCAN", 0, "MATCH", mesh.keys.seen("*"), "COUNT", 1000))[1] == []


async def test_a_missing_required_command_is_named_at_startup(server: Server, namespace: str) -> None:
    with HostedProxy(server.port, missing=["XCLAIM"]) as proxy:
        async with Mesh.connect(proxy.url, namespace=namespace) as mesh:
            with pytest.raises(ServerUnfit, match="lacks commands that agents need: XCLAIM"):
                await shop().serve(mesh, burst=True)


async def test_agent_is_not_ready_while_every_attempt_to_claim_work_fails(
    mesh: Mesh, tmp_path: Path, monkeypatch
) -> None:
    async def broken(*_: object) -> bool:
        raise TypeError("unexpected reply")

    async def faults() -> list[str]:
        return [one.subject for one in await examine_mesh(mesh.store, mesh.keys) if one.verdict == "fault"]

    ready = tmp_path / "ready"
    async with serving(shop(), mesh, ready):
        await eventually(ready.exists)
        with monkeypatch.context() as patch:
            patch.setattr(ShardClaimer, "_read", broken)
            await mesh.enqueue("double", {"n": 1})
            await eventually(lambda: not ready.exists())
            assert "claims" in await faults()
        monkeypatch.setattr(agent_card, "FAILURE_VISIBLE_S", 0.0)
        await eventually(ready.exists)
        assert "claims" not in await faults()


# -- WAIT


async def test_replica_durability_raises_config_error_without_the_wait_command(server: Server, namespace: str) -> None:
    with HostedProxy(server.port, missing=["WAIT"]) as proxy:
        with pytest.raises(ConfigError, match="durability=replica needs the WAIT command"):
            await Mesh.connect(f"{proxy.url}?durability=replica", namespace=namespace).open()
        async with Mesh.connect(proxy.url, namespace=namespace) as mesh:
            with pytest.raises(ConfigError, match="needs the WAIT command"):
                await mesh.enqueue("double", {"n": 1}, id="unsent", durability="replica")
            assert not await mesh.store.command("EXISTS", mesh.keys.task("unsent"))


async def test_task_runs_only_once_if_redis_starts_rejecting_the_wait_command(server: Server, namespace: str) -> None:
    with HostedProxy(server.port) as proxy:
        async with Mesh.connect(proxy.url, namespace=namespace, durability="replica") as mesh:
            proxy.missing.append("WAIT")
            ask(server, "SCRIPT", "FLUSH")
            with pytest.raises(Unconfirmed):
                await mesh.enqueue("double", {"n": 1}, id="once")
            await shop().serve(mesh, burst=True)
            assert await mesh.store.command("HMGET", mesh.keys.task("once"), "state", "attempt") == ["succeeded", "1"]


# -- long commands


@pytest.mark.everywhere
@pytest.mark.parametrize("odd", ["", b"\xff", "\udcff\udcff", b"\xffpacked", "ü\0\n", 1.5, -7], ids=repr)
def test_packing_arguments_to_fit_the_limit_does_not_change_what_a_lua_script_receives(
    each_server: Server, odd
) -> None:
    script = UNPACK + "return {#ARGV, redis.sha1hex(table.concat(ARGV, '|'))}"
    args = [odd, *range(MAX_ARGUMENTS), odd]
    assert len(within_limit([], args)) == 3
    assert ask(each_server, "EVAL", script, 0, *within_limit([], args)) == ask(
        each_server, "EVAL", script, 0, *link.as_bytes(args)
    )


@pytest.mark.full
async def test_large_batches_stay_within_the_argument_limit(server: Server, namespace: str, caplog) -> None:
    agent, started, release = shop(slots=1100, lease=4), [], asyncio.Event()

    @agent.capability("hold")
    async def hold() -> None:
        started.append(1)
        await release.wait()

    with HostedProxy(server.port) as proxy:
        async with Mesh.connect(proxy.url, namespace=namespace) as mesh, serving(agent, mesh):
            held = await mesh.enqueue_many("hold", [{}] * 1100, headers={"tenant": "acme"})
            await eventually(lambda: len(started) == 1100, timeout=60)
            # A heartbeat renews all leases in one call.
            beat = ("HGET", mesh.keys.agent(agent.serving.id), "busy")

            async def renewed() -> bool:
                return await mesh.store.command(*beat) == "1100"

            await eventually(renewed)
            release.set()
            await held[-1].result(60)
            assert await (await mesh.start("total", {"count": 600})).result(60) == 600 * 599
            assert await mesh.store.command("HMGET", mesh.keys.task("none"), *range(9000)) == [None] * 9000
    assert (proxy.rejected, warnings(caplog)) == ([], [])


# -- the network


async def test_a_connection_closed_while_idle_is_replaced_without_a_warning(
    server: Server, namespace: str, caplog, monkeypatch
) -> None:
    monkeypatch.setattr(link, "IDLE_CHECK_AFTER_S", 0.0)
    with HostedProxy(server.port) as proxy:
        async with Mesh.connect(proxy.url, namespace=namespace) as mesh:
            await mesh.enqueue("double")
            reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
            writer.write(b"*1\r\n$4\r\nPING\r\n")
            await reader.readline()
            proxy.close_connections()
            # The newest connection is closed last, so the event loop has seen the end of the others.
            await reader.read()
            writer.close()
            await mesh.enqueue("double")
    assert warnings(caplog) == []


def distant(stack: ExitStack, servers: list[int]) -> tuple[dict[int, int], str]:
    """A proxy port with a 150 ms round trip for each server's port, and the URL options that lead there."""
    ports = {port: stack.enter_context(HostedProxy(port, delay=0.15)).port for port in servers}
    return ports, "&".join(f"map=127.0.0.1:{port}>127.0.0.1:{proxy}" for port, proxy in ports.items())


@pytest.mark.full
async def test_cluster_works_with_a_150_ms_round_trip(cluster: Cluster, namespace: str) -> None:
    for node in cluster.nodes:
        ask(node, "ACL", "SETUSER", namespace, "on", ">pw", "~*", "+@all")
    with ExitStack() as stack:
        ports, mapped = distant(stack, [node.port for node in cluster.nodes])
        url = f"redis+cluster://{namespace}:pw@127.0.0.1:{ports[cluster.primary().port]}?{mapped}"
        async with Mesh.connect(url, namespace=namespace, shards=2) as mesh, serving(shop(), mesh):
            assert await mesh.call("double", {"n": 4}, timeout=60) == 8


@pytest.mark.full
async def test_sentinels_work_with_a_150_ms_round_trip(tmp_path: Path, namespace: str) -> None:
    with Sentinels("valkey", tmp_path / "servers", replicas=1) as group, ExitStack() as stack:
        ports, mapped = distant(stack, [*(node.port for node in group.nodes), *group.ports])
        hosts = ",".join(f"127.0.0.1:{ports[port]}" for port in group.ports)
        for port in group.ports:
            with redis.Redis(port=port, protocol=2) as sentinel:
                sentinel.execute_command("ACL", "SETUSER", "far", "on", ">pw", "+@all")
        url = f"redis+sentinel://{hosts}/mesh?sentinel_username=far&sentinel_password=pw&{mapped}"
        async with Mesh.connect(url, namespace=namespace) as mesh, serving(shop(), mesh):
            assert await mesh.call("double", {"n": 4}, timeout=60) == 8


def test_cluster_node_with_an_unknown_hostname_is_not_given_the_host_from_the_url() -> None:
    url = topology_url("redis+cluster://seed")
    assert url is not None
    ranges = [[0, 99, ["", 6379]], [100, 199, [None, 6380], ["?", 6381]], [200, 16383, ["?", 6379]]]
    view = primaries._cluster_view(url, ("seed", 6379), ranges, "cluster_current_epoch:1")
    assert view.owners == (("seed", 6379), ("seed", 6380), None)
    assert view.others == (("seed", 6379), ("seed", 6380))


@pytest.mark.full
async def test_cluster_that_announces_no_hostnames_raises_an_error_naming_the_setting_to_change(
    cluster: Cluster, namespace: str
) -> None:
    try:
        for node in cluster.nodes:
            ask(node, "CONFIG", "SET", "cluster-preferred-endpoint-type", "hostname")
        with pytest.raises(StoreUnavailable, match="cluster-announce-hostname"):
            await Mesh.connect(cluster.url, namespace=namespace, patience=0).open()
    finally:
        for node in cluster.nodes:
            ask(node, "CONFIG", "SET", "cluster-preferred-endpoint-type", "ip")


def test_error_for_an_invalid_ssl_cert_reqs_option_lists_the_valid_values() -> None:
    with pytest.raises(InvalidURL, match="ssl_cert_reqs must be required, optional or none") as caught:
        Mesh.connect(f"rediss://:hunter2@{CLOSED}?ssl_cert_reqs=CERT_NONE")
    assert "hunter2" not in str(caught.value)
