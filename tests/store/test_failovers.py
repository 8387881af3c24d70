"""Server faults under load, checked for lost tasks, duplicate results and the pause in each shard.

A few faults always run. With --slow, all faults run with three seeds, which choose the shard and the time of the fault.
Only those runs measure the pause, because a busy machine lengthens it without bound.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from streammesh import Agent, Mesh, Task, testing
from streammesh.errors import StoreUnavailable
from streammesh.store.connections import CALL_TIMEOUT
from streammesh.store.link import Link
from streammesh.store.store import Store
from streammesh.tasks.limited_capabilities import REFRESH_TIMEOUT_S
from streammesh.wire.hash_slots import SLOTS, slot_of
from streammesh.wire.keys import Keys
from tests.support.closed_port import CLOSED
from tests.support.cutting_proxy import Line
from tests.support.eventually import eventually
from tests.support.server_faults import FAULTS, lost
from tests.support.servers import Clock, Server
from tests.support.steady_work import Work, frozen, killed, working
from tests.support.topologies import Cluster, Sentinels

#: The longest time without work, in seconds: in shards that were hit, once they are served again, and in others.
PAUSE, OTHERS = 1.0, 0.3

VICTIM = """
import asyncio, sys
from streammesh import Agent
agent = Agent("gone")
@agent.capability("rest")
async def rest():
    await asyncio.sleep(600)
agent.run(sys.argv[1], namespace=sys.argv[2])
"""


async def _played(cluster: Cluster, work: Work, name: str, seed: int) -> tuple[float, float]:
    """Inject a fault under load; returns the seconds without work of the shards that were hit, once they were served
    again, and of the others at any time."""
    rng = random.Random(seed)
    keys = work.mesh.keys
    slots = {shard: slot_of(keys.prefix(shard)) for shard in range(keys.shards)}
    shard = rng.randrange(keys.shards)
    server = cluster.owner(slots[shard])
    moved = "moved" in name
    hit = {one for one, slot in slots.items() if (one == shard if moved else cluster.owner(slot) is server)}
    steady = asyncio.create_task(work.go_on(6.0))
    await asyncio.sleep(rng.uniform(0.3, 0.8))
    back = await asyncio.to_thread(FAULTS[name], cluster, server, slots[shard])
    await steady
    await work.finished()
    # A task may wait this long for the first shard, which knows whether its capability has limits.
    lookup = REFRESH_TIMEOUT_S if 0 in hit else 0.0
    return max(work.after(one, back) for one in hit), max(work.gap(one) for one in set(slots) - hit) - lookup


@pytest.mark.parametrize("name", ["killed", "frozen", "half moved"])
@pytest.mark.full
async def test_cluster_node_failure_loses_no_task(cluster: Cluster, namespace: str, name: str) -> None:
    cluster.settled()
    async with working(cluster.url, namespace, "replica") as work:
        await _played(cluster, work, name, 1)
        assert await work.judged() == (0, 0)


@pytest.mark.parametrize("fails_over", [True, False])
@pytest.mark.full
async def test_no_served_shard_waits_for_a_call_to_a_frozen_server(
    cluster: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch, fails_over: bool
) -> None:
    """Calls never time out here, so a shard that waited for the frozen server would never continue."""
    exchange = Link._exchange

    async def without_timeout(link: Link, commands: Any, timeout: float, raises: Any) -> Any:
        return await exchange(link, commands, timeout if timeout < CALL_TIMEOUT else 3600, raises)

    monkeypatch.setattr(Link, "_exchange", without_timeout)
    cluster.settled()
    async with working(cluster.url, namespace, "replica") as work:
        await work.go_on(0.5)
        await work.finished()
        owners = [cluster.owner(slot_of(work.mesh.keys.prefix(shard))) for shard in work.at]
        # The first shard holds the registry and the limits, which the others need.
        server = next(owner for owner in owners if owner is not owners[0])
        heals = [frozen(node) for node in ([server] if fails_over else [cluster.replica(server), server])]
        try:
            await work.go_on(1.0)
            served = {id for id, shard in work.sent.items() if fails_over or owners[shard] is not server}
            await eventually(lambda: served <= work.done.keys(), timeout=60)
        finally:
            for heal in heals:
                heal()
        assert await work.judged() == (0, 0)


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.slow
@pytest.mark.full
async def test_cluster_node_failure_loses_no_task_and_does_not_pause_other_shards(
    cluster: Cluster, namespace: str, name: str, seed: int
) -> None:
    cluster.settled()
    async with working(cluster.url, namespace, "replica") as work:
        pause, others = await _played(cluster, work, name, seed)
        assert await work.judged() == (0, 0)
        print(f"{name} {seed}: {pause:.2f} s, others {others:.2f} s, the machine {work.slow:.2f} s")  # noqa: T201
        assert (pause < PAUSE + work.slow, others < OTHERS + work.slow) == (True, True), (pause, others, work.slow)


@pytest.mark.slow
async def test_failover_downtime_check_fails_if_stale_connections_are_kept(
    cluster: Cluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or the test above would prove nothing."""

    async def keep(_: Store) -> None: ...

    def for_long(server: Server) -> Callable[[], None]:
        """Once it goes on, it says itself that it is no primary any more."""
        heal = frozen(server)

        def late() -> None:
            time.sleep(3)
            heal()

        return late

    monkeypatch.setitem(FAULTS, "stays frozen", lost(for_long))
    cluster.settled()
    monkeypatch.setattr(Store, "_follow_switch", keep)
    async with working(cluster.url, namespace, "replica") as work:
        pause, _ = await _played(cluster, work, "stays frozen", 1)
        assert pause >= 2 * PAUSE


@pytest.mark.full
@pytest.mark.realtime
async def test_leases_in_other_shards_are_renewed_while_one_server_is_down(cluster: Cluster, namespace: str) -> None:
    cluster.settled()
    agent, lease, over = Agent("one", lease=1.0, slots=8), 1.0, asyncio.Event()

    @agent.capability("rest")
    async def rest() -> None:
        await over.wait()

    async with Mesh.connect(cluster.url, namespace=namespace, patience=None) as mesh, testing.working(mesh, agent):
        keys = mesh.keys
        shards = {keys.shard_of(f"t{number}"): f"t{number}" for number in range(200)}
        for id in shards.values():
            await mesh.enqueue("rest", id=id)
        streams = {shard: keys.tasks("rest", "normal", shard) for shard in shards}

        async def idle(some: Iterable[int]) -> list[int]:
            """For how many ms nothing was heard of the task in each of these shards."""
            found = await mesh.store.commands([("XPENDING", streams[one], "agents", "-", "+", 1) for one in some])
            return [one[0][2] for one in found]

        async def all_held() -> bool:
            return all([(await mesh.task(id).record()).state == "running" for id in shards.values()])

        await eventually(all_held)
        # The registry is in the first shard, and renewals go by the number of the shard.
        server = cluster.owner(slot_of(keys.prefix(1)))
        away = {shard for shard in shards if cluster.owner(slot_of(keys.prefix(shard))) is server}
        heal = [frozen(cluster.replica(server)), frozen(server)]
        try:
            await asyncio.sleep(2.5 * lease)
            assert max(await idle(set(shards) - away)) < 1000 * lease
        finally:
            for one in heal:
                one()
            over.set()


@pytest.mark.full
async def test_agent_uses_all_its_slots_for_other_shards_while_a_claim_waits_on_an_unavailable_shard(
    cluster: Cluster, namespace: str
) -> None:
    cluster.settled()
    agent, started, finish = Agent("one", slots=2), list[str](), asyncio.Event()

    @agent.capability("work")
    async def work(id: str) -> None:
        started.append(id)
        await finish.wait()

    def is_in_a_read(shard) -> bool:
        """`reading` is already true while the reader still opens its connection."""
        return any(waiter.owner is shard for waiter in shard.reader._served or ())

    async def enqueue(shard: int) -> list[Task[None]]:
        return [await mesh.enqueue("work", {"id": id}, id=id) for id in map(mesh.keys.new_id, (shard, shard))]

    async with Mesh.connect(cluster.url, namespace=namespace) as mesh:
        owners = [cluster.owner(slot_of(mesh.keys.prefix(shard))) for shard in range(mesh.keys.shards)]
        far = next(shard for shard, owner in enumerate(owners) if owner is not owners[0])
        async with Line(owners[far].port) as line:
            url = f"{cluster.url}?map=127.0.0.1:{owners[far].port}>{urlsplit(line.url).netloc}"
            async with Mesh.connect(url, namespace=namespace, patience=None) as own, testing.working(own, agent):
                claimer = agent.serving.parts.tasks
                try:
                    await eventually(lambda: all(map(is_in_a_read, claimer.shards)))
                    # The connection that carries the next claim is cut, and no new one can be opened.
                    line.tear(own.store.script("task_claim").digest)
                    line.redirect(int(CLOSED.rpartition(":")[2]))
                    delayed = await enqueue(far)
                    await eventually(lambda: line.cuts)
                    others = await enqueue(0)
                    await eventually(lambda: len(started) == 2, timeout=30)
                    line.redirect(owners[far].port)
                    # The late claim finds no free slot, and hands its tasks back.
                    await eventually(lambda: claimer.settler.settled, timeout=30)
                    assert sorted(started) == sorted(task.id for task in others)
                finally:
                    line.redirect(owners[far].port)
                    finish.set()
                await mesh.results([*delayed, *others], timeout=60)
                assert sorted(started) == sorted(task.id for task in (*delayed, *others))
                await eventually(lambda: claimer.slots.free == 2)


@pytest.mark.full
async def test_tasks_of_a_killed_agent_are_taken_over_despite_clock_skew_between_servers(
    tmp_path: Path, namespace: str
) -> None:
    """One is half a minute ahead of that of the first shard: the work of a killed agent moves there as well."""
    clock = Clock(tmp_path)
    # It is that of the server with the upper half of the slots.
    clock.move(-30 if slot_of(Keys(namespace).prefix()) >= SLOTS / 2 else 30)
    with Cluster("valkey", tmp_path / "nodes", primaries=2, replicas=0, clock=clock) as cluster:
        async with Mesh.connect(cluster.url, namespace=namespace, patience=None) as mesh:
            ids = {mesh.keys.shard_of(f"t{number}"): f"t{number}" for number in range(200)}
            tasks = [await mesh.enqueue("rest", id=id) for id in ids.values()]
            victim = await asyncio.create_subprocess_exec(sys.executable, "-c", VICTIM, cluster.url, namespace)

            async def all_run() -> bool:
                return all([(await task.record()).state == "running" for task in tasks])

            try:
                await eventually(all_run)
            finally:
                victim.kill()
                await victim.wait()
            agent = Agent("heir")

            @agent.capability("rest")
            async def rest() -> str:
                return "heir"

            async with testing.working(mesh, agent):
                assert await mesh.results(tasks, timeout=30) == ["heir"] * len(tasks)


@pytest.mark.full
async def test_agent_partitioned_from_one_server_loses_no_tasks(cluster: Cluster, namespace: str) -> None:
    """Nothing passes between them, and nothing is closed; the other agent takes over."""
    cluster.settled()
    server = cluster.owner(slot_of(Keys(namespace, 6).prefix(1)))
    async with Line(server.port) as line:
        there = line.url.removeprefix("redis://").removesuffix("/0")
        async with working(cluster.url, namespace, second=f"{cluster.url}?map=127.0.0.1:{server.port}>{there}") as work:
            steady = asyncio.create_task(work.go_on(6.0))
            await asyncio.sleep(0.5)
            line.hold()
            await asyncio.sleep(4.0)
            line.release()
            await steady
            assert await work.judged() == (0, 0)


# -- sentinels


@pytest.fixture
def sentinels(tmp_path: Path) -> Iterator[Sentinels]:
    with Sentinels("valkey", tmp_path / "set") as found:
        yield found


@pytest.mark.parametrize("fault", [killed, frozen])
@pytest.mark.full
async def test_work_continues_after_a_sentinel_failover(
    sentinels: Sentinels, namespace: str, fault: Callable[[Server], Callable[[], None]]
) -> None:
    async with working(sentinels.url, namespace, "replica") as work:
        await work.go_on(0.5)
        old = sentinels.primary()
        heal = fault(old)
        await work.go_on(4.0)
        assert await work.judged() == (0, 0)
        assert sentinels.primary() is not old
        # The old server returns as a second primary, until the sentinels demote it.
        heal()
        await work.go_on(1.0)
        assert await work.judged() == (0, 0)


@pytest.mark.full
@pytest.mark.realtime
async def test_work_continues_when_all_sentinels_are_down(sentinels: Sentinels, namespace: str) -> None:
    async with working(sentinels.url, namespace) as work:
        steady = asyncio.create_task(work.go_on(2.0))
        await asyncio.sleep(0.5)
        sentinels.kill_sentinels()
        await steady
        assert await work.judged() == (0, 0)
        assert work.gap(0) < 1.5
        with pytest.raises(StoreUnavailable, match="each of the 3 sentinels"):
            await Mesh.connect(sentinels.url, namespace=namespace, patience=0.5).open()


@pytest.mark.full
async def test_failover_works_when_a_sentinel_dies_with_the_primary(sentinels: Sentinels, namespace: str) -> None:
    """The one that was asked so far."""
    async with working(sentinels.url, namespace, "replica") as work:
        await work.go_on(0.5)
        old = sentinels.primary()
        steady = asyncio.create_task(work.go_on(6.0))
        sentinels.kill_sentinels(1)
        killed(old)
        await steady
        assert await eventually(lambda: sentinels.primary(1), timeout=30) is not old
        assert await work.judged() == (0, 0)
