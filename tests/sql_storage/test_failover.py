"""A failover to a replica that lags loses no history or large value, and undoes no erasure."""

import asyncio
from types import SimpleNamespace

import pytest

from streammesh import Mesh
from streammesh.client.storage_url import open_storage
from streammesh.erasure.erasure import Erasure
from streammesh.errors import StorageUnavailable
from streammesh.store.storage.external_storage import REPLICA_LAG_S
from streammesh.testing import MeshClock, run_until_idle
from tests.sql_storage.conftest import query
from tests.support.archived_runs import LARGE
from tests.support.driven_archive import Archive, finding, make_agent, waiting
from tests.support.eventually import eventually
from tests.support.postgres import Endpoint, Postgres
from tests.support.serving import serving

pytestmark = pytest.mark.full


@pytest.fixture
async def pair(mesh):
    """A primary and a replica behind one address. ``lag`` stops the replica, and ``fail_over`` promotes it."""
    clock = await MeshClock.take(mesh)
    with Postgres() as primary, Postgres(replica_of=primary) as replica, Endpoint(primary.port) as endpoint:
        await eventually(lambda: query(primary.url(), "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"))
        async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=endpoint.url()) as own:
            await own.store.external.maintain()
            archive = Archive(own, own.store.external, lease=600)
            await archive.archiver.turn_on()

            async def lag():
                ((written,),) = query(primary.url(), "SELECT pg_current_wal_lsn()")
                await eventually(lambda: query(replica.url(), f"SELECT pg_last_wal_replay_lsn() >= '{written}'")[0][0])
                replica.crash()
                await eventually(lambda: not query(primary.url(), "SELECT 1 FROM pg_stat_replication"))

            def fail_over():
                primary.crash()
                replica.start()
                query(replica.url(), "SELECT pg_promote()")
                endpoint.fail_over(replica.port)

            def ids():
                return sorted(query(endpoint.url(), "SELECT run_id, state FROM streammesh_runs"))

            yield SimpleNamespace(**locals())


@pytest.mark.costly
async def test_runs_and_generations_stay_in_redis_until_their_rows_have_outlasted_the_lag(mesh, pair):
    await pair.lag()
    await mesh.start("pay", id="brief", retention=0)
    await mesh.start("count", n=1, id="loop", retention=0)
    await run_until_idle(mesh, make_agent())
    await pair.archive.archiver.archive(0)
    written = pair.ids()
    assert (len(written), await waiting(mesh)) == (4, 4)

    pair.fail_over()
    assert pair.ids() == []
    for left in (4, 0):
        await pair.clock.jump(seconds=REPLICA_LAG_S + 1)
        await pair.archive.archiver.archive(0)
        assert (pair.ids(), await waiting(mesh)) == (written, left)


@pytest.mark.costly
async def test_a_client_that_never_saw_the_replica_keeps_a_large_value_in_redis(mesh, pair):
    await pair.lag()
    async with Mesh.connect(mesh.url, namespace=mesh.namespace, storage=pair.endpoint.url()) as client:
        run = await client.start("echo", value="x" * LARGE)
        pair.fail_over()
        await run_until_idle(client, make_agent())
        assert await run.result(30) == "x" * LARGE


@pytest.mark.costly
async def test_an_erasure_deletes_the_rows_that_a_failover_brings_back(mesh, pair, monkeypatch):
    for name in ("ada", "bob"):
        await mesh.start("echo", id=name, headers={"customer": name}, retention=0)
    await run_until_idle(mesh, make_agent())
    await pair.archive.archiver.archive(0)
    await pair.clock.jump(seconds=REPLICA_LAG_S + 1)
    await pair.archive.write()
    await pair.lag()
    outwait, waits = Erasure._outwait_replica, []

    async def failing_over(erasure):
        erasure.on_progress = lambda phase, count: waits.append(phase) if "replica" in phase else None
        await outwait(erasure)
        if len(waits) == 1:
            assert pair.ids() == [("bob", "succeeded")]
            await asyncio.to_thread(pair.fail_over)

    monkeypatch.setattr("streammesh.store.storage.guarded_storage.REPLICA_LAG_S", 0.01)
    monkeypatch.setattr(Erasure, "_outwait_replica", failing_over)
    assert (await pair.own.erase(header={"customer": "ada"})).archived == 1
    assert (pair.ids(), len(waits)) == ([("bob", "succeeded")], 2)


@pytest.mark.costly
async def test_a_replica_is_not_read_and_a_synchronous_one_causes_no_wait(pair, closing_storages):
    await pair.lag()
    pair.replica.start()
    with pytest.raises(StorageUnavailable, match="the server is a replica"):
        await open_storage(pair.replica.url(), pair.own.namespace).get("runs/a")
    storage = open_storage(pair.primary.url(), pair.own.namespace)
    await eventually(storage.lag)
    query(pair.primary.url(), "ALTER SYSTEM SET synchronous_standby_names = '*'")
    query(pair.primary.url(), "SELECT pg_reload_conf()")

    async def has_no_lag():
        return not await storage.lag()

    await eventually(has_no_lag)


@pytest.mark.costly
async def test_runs_go_on_while_the_database_is_down_and_are_archived_afterwards(url, namespace):
    with Postgres() as server:
        async with Mesh.connect(url, namespace=namespace, storage=server.url()) as mesh, serving(mesh, make_agent()):
            await eventually(lambda: mesh.store.command("HEXISTS", mesh.keys.storage, "id"))
            server.crash()
            runs = [await mesh.start("echo", value=n, retention=0) for n in range(5)]
            assert await mesh.results(runs, timeout=30) == [*range(5)]

            async def is_reported():
                return (await finding(mesh)).verdict == "fault"

            await eventually(is_reported)
            assert await waiting(mesh) == 5
            await asyncio.to_thread(server.start)
            await eventually(lambda: query(server.url(), "SELECT count(*) FROM streammesh_runs") == [(5,)], timeout=60)
