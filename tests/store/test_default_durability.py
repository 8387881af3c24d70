"""Without a level in the URL, calls and work wait for the replicas that are up."""

import asyncio
from contextlib import ExitStack

import pytest
import redis

from streammesh import Agent, Bid, Mesh
from streammesh.inspection.doctor.server_checks import examine_server
from streammesh.sync import Mesh as SyncMesh
from streammesh.wire.durability import AUTO
from tests.support.eventually import eventually, eventually_sync
from tests.support.servers import Server
from tests.support.serving import at_work
from tests.support.topologies import Cluster, Sentinels, ask


def acknowledged(primary, count):
    """Wait until this many replicas have confirmed a write."""

    def confirmed():
        with redis.Redis(port=primary.port, protocol=2) as client:
            return client.pipeline(transaction=False).set("probe", 1).wait(count, 200).execute()[1] == count

    eventually_sync(confirmed)
    # The first write may have come with the snapshot, after which the replica has reported no offset yet.
    eventually_sync(confirmed)


def waits(server):
    return int(ask(server, "INFO", "commandstats").partition("cmdstat_wait:calls=")[2].partition(",")[0] or 0)


class Pair:
    """A single server without an append-only file, and its replica."""

    def __init__(self, stack, folder):
        self.nodes = []
        for name in "ab":
            (folder / name).mkdir()
            self.nodes.append(Server("valkey", folder / name, {"appendonly": "no", "repl-diskless-sync": "no"}))
            self.nodes[-1].start()
            stack.callback(self.nodes[-1].kill)
        self.primary, self.replica = self.nodes
        self.url = self.primary.url
        ask(self.replica, "REPLICAOF", "127.0.0.1", self.primary.port)
        acknowledged(self.primary, 1)


@pytest.fixture
def pair(tmp_path):
    with ExitStack() as stack:
        yield Pair(stack, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["single", "sentinel", "cluster"])
async def test_calls_wait_for_a_replica_and_continue_without_it(kind, tmp_path):
    with ExitStack() as stack:
        if kind == "single":
            group = Pair(stack, tmp_path)
        elif kind == "sentinel":
            group = stack.enter_context(Sentinels("valkey", tmp_path, replicas=1))
        else:
            group = stack.enter_context(Cluster("valkey", tmp_path, primaries=1, timeout=60_000))
        primary, replica = group.nodes
        acknowledged(primary, 1)
        # This is the patience of the CLI, which must outlast the pause too.
        async with Mesh.connect(group.url, patience=0) as mesh:
            before, task = waits(primary), await mesh.enqueue("charge")
            assert (task.confirmed, waits(primary) > before) == ("auto", True)
            assert ask(replica, "KEYS", f"*:task:{task.id}")
            findings = await examine_server(mesh.store, mesh.keys)
            assert [found.verdict for found in findings if found.subject == "failover"] == ["ok"]
            replica.freeze()
            assert (await mesh.enqueue("charge")).confirmed == "auto"
            replica.thaw()


async def test_a_primary_that_is_replaced_during_a_write_confirms_nothing(pair, monkeypatch):
    """Its replica has the write, but the new primary may not."""
    async with Mesh.connect(pair.url) as mesh:
        store, prefix = mesh.store, mesh.keys.prefix()
        link, write = store.link("probe"), ("SET", f"{prefix}probe", 1)
        await mesh.enqueue("charge")
        assert (await store.confirmations.confirm(prefix, link, AUTO, write))[1]
        send = link.pipeline

        async def replaced_meanwhile(*args, **options):
            monkeypatch.setattr(store.servers, "owner", lambda key: ("127.0.0.1", pair.replica.port))
            return await send(*args, **options)

        monkeypatch.setattr(link, "pipeline", replaced_meanwhile)
        assert not (await store.confirmations.confirm(prefix, link, AUTO, write))[1]


async def test_the_sync_client_waits_and_a_level_in_the_url_overrides_that(pair):
    def enqueue(url):
        with SyncMesh.connect(url) as mesh:
            before = waits(pair.primary)
            for _ in range(20):
                mesh.enqueue("charge")
            return waits(pair.primary) - before

    assert await asyncio.to_thread(enqueue, pair.url) >= 20
    assert await asyncio.to_thread(enqueue, f"{pair.url}?durability=primary") == 0
    ask(pair.primary, "CONFIG", "SET", "appendonly", "yes")
    assert await asyncio.to_thread(enqueue, pair.url) == 0


@pytest.mark.parametrize("denied", ["-wait", "-set"])
async def test_a_user_who_cannot_wait_still_works(pair, denied, caplog):
    ask(pair.primary, "ACL", "SETUSER", "web", "on", ">secret", "~*", "+@all", denied)
    async with Mesh.connect(pair.url.replace("//", "//web:secret@")) as mesh:
        await mesh.enqueue("charge")
        await mesh.enqueue("charge")
    assert caplog.text.count("cannot wait for replicas") == 1


async def test_work_finishes_on_a_full_server(pair):
    agent = Agent("billing", gossip=False)
    agent.limit("bank", concurrency=2)
    agent.capability("charge", limits=["bank"])(lambda invoice: invoice)
    async with Mesh.connect(pair.url, patience=60) as mesh:
        tasks = await mesh.enqueue_many("charge", [{"invoice": number} for number in range(5)])
        used = int(ask(pair.primary, "INFO", "memory").partition("used_memory:")[2].split()[0])
        ask(pair.primary, "CONFIG", "SET", "maxmemory", used // 2)
        async with at_work(mesh, agent):
            assert await mesh.results(tasks, timeout=30) == [*range(5)]


async def test_a_limited_task_whose_claim_waited_meets_its_limit_again(pair, monkeypatch):
    """Other tasks would start after any wait here."""
    monkeypatch.setattr("streammesh.store.confirmations.CONFIRM_TIMEOUT_S", 0.2)
    monkeypatch.setattr("streammesh.agent.claiming.claimer.CONFIRM_TIMEOUT_S", 3600)
    agent, started = Agent("caller", gossip=False), []
    agent.limit("api", rate=(5, 1))
    agent.capability("fetch", limits=["api"])(lambda: started.append(1))

    async def is_in(*states):
        record = await task.record()
        return record.attempt > 0 and record.state in states

    async with (
        Mesh.connect(pair.url, durability="primary") as plain,
        Mesh.connect(f"{pair.url}?durability=replica&unconfirmed=wait") as mesh,
        at_work(mesh, agent),
    ):
        pair.replica.freeze()
        task = await plain.enqueue("fetch")
        await eventually(lambda: is_in("running"))
        await plain.limits.close("api", 3600)
        await eventually(lambda: mesh.store.confirmations.why_waiting(mesh.keys.prefix()))
        pair.replica.thaw()
        await eventually(lambda: is_in("queued", "succeeded"))
        assert not started
        await plain.limits.open("api")
        await task.result(30)


async def test_a_claim_that_waited_uses_up_no_quota(pair):
    agent = Agent("caller", gossip=False)
    agent.limit("quota", rate=(1, 86_400), burst=1)
    agent.capability("fetch", limits=["quota"])(lambda: "fetched")
    async with (
        Mesh.connect(pair.url, durability="primary") as plain,
        Mesh.connect(f"{pair.url}?durability=replica&unconfirmed=wait") as mesh,
        at_work(mesh, agent),
    ):

        async def is_claimed():
            return (await task.record()).attempt

        pair.replica.freeze()
        task = await plain.enqueue("fetch")
        await eventually(is_claimed)
        await eventually(lambda: mesh.store.confirmations.why_waiting(mesh.keys.prefix()))
        pair.replica.thaw()
        assert await task.result(30) == "fetched"


@pytest.mark.full
async def test_auctions_stay_open_while_their_calls_for_bids_wait(pair):
    agent = Agent("cheap", gossip=False)
    agent.capability("translate")(lambda: "done")
    agent.bids("translate")(lambda call: Bid(cost=1))

    async with (
        Mesh.connect(pair.url, durability="primary") as plain,
        Mesh.connect(f"{pair.url}?durability=replica&unconfirmed=wait") as mesh,
        at_work(mesh, agent),
    ):
        await eventually(lambda: plain.auctions.eligible("translate"))
        pair.replica.freeze()
        auction = await plain.auction("translate", window=1, confirm=30, fallback="none")
        result = asyncio.create_task(mesh.auctions.result(auction.id, 60))
        await eventually(lambda: result.done() or ask(pair.primary, "HGET", mesh.keys.auction(auction.id), "postponed"))
        pair.replica.thaw()
        assert await result == "done"


@pytest.mark.full
async def test_a_client_leaves_the_old_primary_while_a_replica_still_follows_it(tmp_path):
    group = Sentinels("valkey", tmp_path)
    group.settings = ["sentinel down-after-milliseconds mesh 60000", "sentinel failover-timeout mesh 60000"]
    old, new, slow = group.nodes
    slow._options["replica-priority"] = "0"
    with group:

        def knows_the_replicas():
            with redis.Redis(port=group.ports[0], protocol=2, decode_responses=True) as sentinel:
                links = [replica["master-link-status"] for replica in sentinel.sentinel_slaves("mesh")]
            return links == ["ok", "ok"]

        await eventually(knows_the_replicas)
        async with Mesh.connect(f"redis+sentinel://127.0.0.1:{group.ports[0]}/mesh?durability=primary") as mesh:
            await mesh.enqueue("charge")
            ask(slow, "CONFIG", "SET", "masterauth", "wrong")
            ask(slow, "CLIENT", "KILL", "TYPE", "master")
            group.failover()
            await eventually(lambda: mesh.store.servers.all() != [("127.0.0.1", old.port)], timeout=30)
            assert ask(new, "ROLE")[0] == "master"
