"""Once a call has used up the default patience, only agents and explicit patience retry calls to that server."""

import asyncio
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from streammesh import Agent, Mesh, sync
from streammesh.errors import StoreUnavailable
from streammesh.store import outages
from streammesh.store.patience import DefaultPatience, KnownOutage
from streammesh.wire.hash_slots import slot_of
from tests.support.eventually import eventually, eventually_sync
from tests.support.servers import Server
from tests.support.serving import at_work
from tests.support.topologies import Cluster, Sentinels, ask

SHORT = DefaultPatience(0.05)


@pytest.fixture
def own(tmp_path):
    server = Server("valkey", tmp_path)
    server.start()
    yield server
    server.kill()


@pytest.fixture(autouse=True)
def _probes_never_run_late(monkeypatch):
    monkeypatch.setattr(outages, "PROBE_WAIT_S", 30)


def outcome(mesh, **options):
    try:
        mesh.enqueue("mail", **options)
    except StoreUnavailable as error:
        return "quick" if isinstance(error.__cause__, KnownOutage) else "retried"
    return "sent"


def begin_outage(server):
    server.kill()
    assert outcome(sync.Mesh.connect(server.url, patience=SHORT)) == "retried"


def test_outage_is_shared_by_default_clients_and_ends_with_the_first_answer(own, url, namespace):
    with sync.Mesh.connect(own.url) as connected, sync.Mesh.connect(url, namespace=namespace) as elsewhere:
        for _ in range(2):
            begin_outage(own)
            new, explicit = sync.Mesh.connect(own.url), sync.Mesh.connect(own.url, patience=0.05)
            assert [*map(outcome, (connected, new, explicit, elsewhere))] == ["quick", "quick", "retried", "sent"]
            own.start()
            assert [outcome(new), outcome(connected)] == ["sent", "sent"]
            new.close()


def test_old_outage_is_forgotten(own, monkeypatch):
    begin_outage(own)
    monkeypatch.setattr(outages, "FORGET_AFTER_S", 0)
    begin_outage(own)


def test_threads_share_a_client_that_never_connected(own):
    begin_outage(own)
    mesh = sync.Mesh.connect(own.url)
    with ThreadPoolExecutor(8) as web:
        assert {*web.map(outcome, [mesh] * 300)} == {"quick"}
        own.start()
        assert {*web.map(outcome, [mesh] * 20)} == {"sent"}
    mesh.close()


@pytest.mark.full
def test_frozen_server_is_sent_nothing(own, monkeypatch):
    monkeypatch.setattr(outages, "PROBE_WAIT_S", 0.05)
    with sync.Mesh.connect(own.url) as mesh, sync.Mesh.connect(own.url) as other:
        assert outcome(other) == "sent"
        os.kill(own.pid, signal.SIGSTOP)
        with pytest.raises(StoreUnavailable):
            mesh.agents()
        assert {*map(outcome, [mesh, other, sync.Mesh.connect(own.url)] * 5)} == {"quick"}
        os.kill(own.pid, signal.SIGCONT)
        eventually_sync(lambda: outcome(mesh) == "sent")
        assert len([*mesh.tasks()]) == 2


def test_server_that_refuses_writes_still_serves_reads(own):
    with sync.Mesh.connect(own.url, patience=SHORT) as mesh:
        task = mesh.enqueue("mail")
        ask(own, "CONFIG", "SET", "min-replicas-to-write", 1)
        assert [outcome(mesh), outcome(mesh)] == ["retried", "quick"]
        assert task.record().state == "queued"


async def test_handlers_keep_waiting_on_any_client(own, mesh):
    agent = Agent("shop")
    lazy = sync.Mesh.connect(own.url, patience=SHORT)
    agent.capability("in-thread")(lambda: outcome(lazy))
    async with Mesh.connect(own.url, patience=SHORT) as shared:
        together = asyncio.Barrier(2)

        @agent.capability("in-batch")
        async def enqueue() -> bool:
            await together.wait()
            with pytest.raises(StoreUnavailable) as caught:
                await shared.enqueue("mail")
            return isinstance(caught.value.__cause__, KnownOutage)

        await asyncio.to_thread(begin_outage, own)
        async with at_work(mesh, agent):
            assert await mesh.call("in-thread", timeout=30) == "retried"
            task = await mesh.enqueue("in-batch")
            await eventually(lambda: together.n_waiting)
            assert (await enqueue(), await task.result(timeout=30)) == (True, False)


@pytest.mark.full
def test_other_primaries_of_a_cluster_keep_their_calls(tmp_path):
    with Cluster("valkey", tmp_path, replicas=0) as cluster, sync.Mesh.connect(cluster.url, patience=SHORT) as mesh:
        keys = mesh._async.keys
        owners = {keys.new_id(shard): cluster.owner(slot_of(keys.prefix(shard))) for shard in range(keys.shards)}
        first, lost = next(iter(owners.items()))
        lost.kill()
        assert outcome(mesh, id=first) == "retried"
        for id, owner in owners.items():
            assert outcome(mesh, id=id) == ("quick" if owner is lost else "sent")
        assert outcome(sync.Mesh.connect(cluster.url)) == "quick"


@pytest.mark.full
def test_failover_ends_an_outage_and_lost_sentinels_begin_one(tmp_path):
    with Sentinels("valkey", tmp_path) as group, sync.Mesh.connect(group.url, patience=SHORT) as mesh:
        group.primary().kill()
        eventually_sync(lambda: outcome(mesh) == "sent", timeout=60)
        group.kill_sentinels()
        new = sync.Mesh.connect(group.url, patience=SHORT)
        assert [outcome(new), outcome(new), outcome(mesh)] == ["retried", "quick", "sent"]


async def test_queued_calls_time_out_together_with_the_call_ahead(mesh, monkeypatch):
    monkeypatch.setattr("streammesh.store.link.CALL_TIMEOUT", 0.05)
    monkeypatch.setattr("streammesh.store.link.BLOCKED_LOOP_THRESHOLD_S", 60)
    link = mesh.store.link("call")
    calls = link.call("BLPOP", mesh.keys.prefix(), 0, timeout=0.05), link.call("PING")
    assert [*map(type, await asyncio.gather(*calls, return_exceptions=True))] == [TimeoutError] * 2
    assert await link.call("PING") == "PONG"
