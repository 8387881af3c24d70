"""With durability=majority:2, both replicas confirm a write, or one that has been alone for the whole grace."""

import asyncio
from contextlib import ExitStack

import pytest

from streammesh import Agent, Mesh
from streammesh.errors import Unconfirmed
from streammesh.inspection.acl_roles import acl_rule
from streammesh.inspection.doctor.server_checks import examine_server
from streammesh.inspection.metrics.prometheus_text import replica_metrics
from streammesh.inspection.replicas import read_replicas, replicas_in_sync
from streammesh.store import confirmations, shortages
from streammesh.store.store import Store
from streammesh.sync import Mesh as SyncMesh
from streammesh.wire.keys import Keys
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.serving import at_work
from tests.support.topologies import ask

RECORD = "{mesh}:by-producer:shortage"
NEVER = 3600.0


class Trio:
    def __init__(self, primary, *replicas):
        self.primary, self.replicas = primary, replicas
        self.eager = f"{primary.url}?durability=majority:2"
        self.url = f"{self.eager}&unconfirmed=wait"

    async def join(self, replica):
        ask(replica, "REPLICAOF", "127.0.0.1", self.primary.port)
        await eventually(lambda: ask(replica, "ROLE")[3] == "connected")

    def promote(self, number):
        ask(self.replicas[number], "REPLICAOF", "NO", "ONE")

    async def confirming(self, count):
        """Wait until a probe has published this number."""
        await eventually(lambda: ask(self.primary, "HGET", RECORD, "replicas") == str(count))

    def backdate(self):
        ask(self.primary, "HINCRBY", RECORD, "since", -2000 * int(NEVER))


@pytest.fixture
async def trio(tmp_path, monkeypatch):
    """The grace ends only if a test moves the record back, and a slow machine loses no record."""
    monkeypatch.setattr(confirmations, "CONFIRM_TIMEOUT_S", 0.3)
    monkeypatch.setattr(shortages, "GRACE_S", NEVER)
    monkeypatch.setattr(shortages, "FRESH_S", 60.0)
    with ExitStack() as stack:
        servers = []
        for name in "abc":
            (tmp_path / name).mkdir()
            servers.append(Server("valkey", tmp_path / name, {"appendonly": "no", "repl-diskless-sync": "no"}))
            servers[-1].start()
            stack.callback(servers[-1].kill)
        trio = Trio(*servers)
        for replica in trio.replicas:
            await trio.join(replica)
        await eventually(lambda: ask(trio.primary, "INFO", "replication").count("state=online") == 2)
        yield trio


async def still_waits(trio, call):
    def waits():
        return int(ask(trio.primary, "INFO", "commandstats").partition("cmdstat_wait:calls=")[2].partition(",")[0])

    before = waits()
    await eventually(lambda: call.done() or waits() > before + 4)
    return not call.done()


async def accept_shortage(trio, mesh):
    """Promote the first replica, and return once the second one confirms alone."""
    trio.promote(0)
    call = asyncio.create_task(mesh.enqueue("charge"))
    await trio.confirming(1)
    assert await still_waits(trio, call)
    trio.backdate()
    return await call


async def test_one_replica_confirms_only_after_the_grace_and_none_never_does(trio):
    async with Mesh.connect(trio.url, patience=60) as mesh:
        task = await accept_shortage(trio, mesh)
        assert task.confirmed == "majority:2"
        assert ask(trio.replicas[1], "EXISTS", f"{{mesh}}:task:{task.id}")
        trio.promote(1)
        call = asyncio.create_task(mesh.enqueue("charge"))
        await trio.confirming(0)
        trio.backdate()
        assert await still_waits(trio, call)
        await trio.join(trio.replicas[0])
        await trio.join(trio.replicas[1])
        await call


async def test_a_replica_that_returns_while_the_client_is_idle_gets_a_new_grace(trio):
    """A rolling restart promotes the server that has just returned."""
    async with Mesh.connect(trio.url, patience=60) as mesh:
        await accept_shortage(trio, mesh)
        await trio.join(trio.replicas[0])
        await trio.confirming(2)
        await accept_shortage(trio, mesh)


@pytest.mark.parametrize("waits", [False, True])
async def test_a_short_script_uses_the_shortage_that_another_client_has_timed(trio, waits):
    ask(trio.primary, "ACL", "SETUSER", "web", "on", ">secret", *acl_rule("producer", "mesh").split())

    def script():
        with SyncMesh.connect((trio.url if waits else trio.eager).replace("//", "//web:secret@")) as mesh:
            return mesh.enqueue("charge").id

    async with Mesh.connect(trio.url, patience=60) as mesh:
        await accept_shortage(trio, mesh)
        id = await asyncio.to_thread(script)
    assert ask(trio.replicas[1], "EXISTS", f"{{mesh}}:task:{id}")


async def test_an_old_record_is_unknown(trio, monkeypatch):
    async with Mesh.connect(trio.url, patience=60) as mesh:
        await accept_shortage(trio, mesh)
        monkeypatch.setattr(shortages, "FRESH_S", 1.0)
        await eventually(lambda: ask(trio.primary, "PTTL", RECORD) <= 1000)
    await eventually(lambda: not ask(trio.primary, "EXISTS", RECORD))
    async with Mesh.connect(trio.url, patience=60) as mesh:
        call = asyncio.create_task(mesh.enqueue("charge"))
        await trio.confirming(1)
        assert await still_waits(trio, call)
        await trio.join(trio.replicas[0])
        await call


@pytest.mark.parametrize("waits", [False, True])
async def test_an_impatient_first_client_waits_for_the_grace_but_not_without_a_majority(trio, monkeypatch, waits):
    """Its user may not write the record, so it relies on its own clock."""
    monkeypatch.setattr(shortages, "GRACE_S", 2.5)
    monkeypatch.setattr(confirmations, "CONFIRM_TIMEOUT_S", 1.0)
    rule = [word for word in acl_rule("producer", "mesh").split() if "by-producer" not in word]
    ask(trio.primary, "ACL", "SETUSER", "web", "on", ">secret", *rule)
    async with Mesh.connect(trio.primary.url) as mesh:
        await mesh.enqueue("charge")
    url = (trio.url if waits else trio.eager).replace("//", "//web:secret@")
    async with Mesh.connect(url, patience=0) as mesh:
        trio.replicas[0].kill()
        assert (await mesh.enqueue("charge")).confirmed == "majority:2"
        trio.replicas[1].kill()
        with pytest.raises(Unconfirmed):
            await mesh.enqueue("charge")
    assert not ask(trio.primary, "EXISTS", RECORD)


@pytest.mark.quick_heartbeats
async def test_runs_on_several_shards_finish_while_a_replica_is_frozen(trio, monkeypatch):
    monkeypatch.setattr(shortages, "GRACE_S", 1.0)
    agent, charged = Agent("billing", gossip=False), []

    @agent.capability("charge")
    async def charge(invoice: int) -> int:
        charged.append(invoice)
        return invoice

    @agent.workflow("bill")
    async def bill(run, invoice: int) -> int:
        return await run.call(charge, invoice)

    async with Mesh.connect(trio.url, shards=3, patience=60) as mesh, at_work(mesh, agent):
        trio.replicas[0].freeze()
        runs = await asyncio.gather(*(mesh.start(bill, invoice) for invoice in range(9)))
        assert [await run.result(timeout=60) for run in runs] == [*range(9)] == sorted(charged)


async def test_doctor_finds_a_connected_replica_that_confirms_nothing(trio, monkeypatch):
    monkeypatch.setattr(confirmations, "CONFIRM_TIMEOUT_S", 1.0)

    async def finding(mesh):
        return next(found for found in await examine_server(mesh.store, mesh.keys) if found.subject == "replicas")

    async with Mesh.connect(trio.url) as mesh:
        assert (await finding(mesh)).verdict == "ok"
        for replica, effect in zip(trio.replicas, ["work continues", "no work starts"], strict=True):
            replica.freeze()
            found = await finding(mesh)
            assert (found.verdict, found.text[:11], effect in found.text) == ("fault", "2 connected", True)


async def test_doctor_tries_no_write_as_an_observer(trio):
    ask(trio.primary, "ACL", "SETUSER", "guest", "on", ">secret", *acl_rule("observer", "mesh").split())
    store = Store(trio.url.replace("//", "//guest:secret@"))
    try:
        findings = await examine_server(store, Keys("mesh"))
    finally:
        await store.close()
    assert [found.text for found in findings if found.subject == "replicas"] == ["2 connected"]


async def test_doctor_recommends_a_majority_and_the_metrics_count_a_missing_replica(trio):
    async with Mesh.connect(trio.primary.url, durability="primary") as mesh:
        assert any("majority:2&unconfirmed=wait" in found.cure for found in await examine_server(mesh.store, mesh.keys))
        assert not ask(trio.primary, "EXISTS", "{mesh}:confirmed")
        trio.replicas[0].kill()
        await eventually(lambda: "connected_slaves:1" in ask(trio.primary, "INFO", "replication"))
        replicas = await read_replicas(mesh.store, mesh.keys)
    values = [[[value for *_, value in metric.samples] for metric in replica_metrics(replicas, n)] for n in (2, 0)]
    assert values == [[[1], [1]], [[1], []]]


def test_a_silent_or_syncing_replica_is_not_in_sync():
    listed = ["state=online,offset=9,lag=1", "state=online,offset=3,lag=12", "state=wait_bgsave,offset=0,lag=0"]
    info = {"connected_slaves": "3", **{f"slave{at}": f"ip=::1,port=1,{text}" for at, text in enumerate(listed)}}
    assert (replicas_in_sync(info), replicas_in_sync({})) == (1, None)
