"""The subscriptions of one client share one blocking read, and behave as if each had its own."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

import streammesh.sync
from streammesh import Agent, Mesh
from streammesh.errors import MeshError
from streammesh.messaging.topics import Subscription
from tests.store.test_stream_tail import Pair, pair  # noqa: F401
from tests.support import seeds
from tests.support.acl_users import Users
from tests.support.eventually import eventually
from tests.support.servers import Server
from tests.support.topologies import Cluster, Sentinels, ask

each_layout = pytest.mark.parametrize("mesh", [1, 4], indirect=True)


@pytest.fixture
def endless_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """No read ends by itself, so a missed interruption fails the test."""
    for module in ("messaging.topics", "store.shared_tail"):
        monkeypatch.setattr(f"streammesh.{module}.LONGEST_READ_S", 600)


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as opened:
        yield opened


async def take(subscription: Subscription, count: int) -> list:
    async with asyncio.timeout(45):
        return [(await anext(subscription)).payload for _ in range(count)]


async def readers(mesh: Mesh) -> list[dict[str, str]]:
    lines = (await mesh.store.command("CLIENT", "LIST")).splitlines()
    clients = [dict(field.split("=", 1) for field in line.split()) for line in lines]
    return [client for client in clients if client["name"].endswith(":topic")]


async def blocked(mesh: Mesh) -> None:
    async def is_blocked() -> bool:
        return any("b" in client["flags"] for client in await readers(mesh))

    await eventually(is_blocked)


async def subscribe(stack: AsyncExitStack, mesh: Mesh, topic: str, group: str | None) -> Subscription:
    return await stack.enter_async_context(mesh.subscribe(topic, group, lease=3600))


@each_layout
async def test_each_new_subscription_joins_the_one_read_immediately(mesh: Mesh, endless_reads: None) -> None:
    async with AsyncExitStack() as stack:
        quiet = asyncio.create_task(take(await subscribe(stack, mesh, "quiet", None), 1))
        for n in range(12):
            await blocked(mesh)
            got = asyncio.create_task(take(await subscribe(stack, mesh, f"news-{n}", "desk" if n % 2 else None), 1))
            await mesh.publish(f"news-{n}", n)
            assert await got == [n]
        assert len(await readers(mesh)) == 1
        await mesh.publish("quiet", "at last")
        assert await quiet == ["at last"]

    async def is_closed() -> bool:
        return not await readers(mesh)

    await eventually(is_closed)
    async with mesh.subscribe("news-0", start="head") as again:
        assert await take(again, 1) == [0]


@each_layout
async def test_the_topics_of_an_agent_share_one_read(mesh: Mesh, serve) -> None:
    agent, got = Agent("listener"), []

    @agent.capability("note")
    async def note(number: int) -> None:
        got.append(number)

    for number in range(20):
        agent.topic(f"news-{number}")(note)
    await serve(agent)
    for number in range(20):
        await mesh.publish(f"news-{number}", {"number": number})
    await eventually(lambda: sorted(got) == [*range(20)])
    assert len(await readers(mesh)) == 1


@each_layout
async def test_a_subscriber_that_does_not_read_delays_no_other(mesh: Mesh, stack, endless_reads: None) -> None:
    slow, fast = [await subscribe(stack, mesh, "news", None) for _ in range(2)]
    for n in range(250):
        got = asyncio.gather(take(fast, 1), *([take(slow, 1)] if n == 0 else []))
        await mesh.publish("news", n)
        assert (await got)[0] == [n]
    waiting = asyncio.create_task(take(fast, 1))
    await blocked(mesh)
    assert await take(slow, 249) == [*range(1, 250)]
    await mesh.publish("news", "last")
    assert await waiting == await take(slow, 1) == ["last"]


@each_layout
async def test_no_message_is_lost_or_doubled_at_any_pace(mesh: Mesh, stack, endless_reads: None) -> None:
    chance, topics, count = random.Random(seeds.SEED), ["a", "b", "c"], 120

    async def pause() -> None:
        await asyncio.sleep(chance.choice([0] * 20 + [0.001, 0.02]))

    async def read(subscription: Subscription, into: list[int]) -> None:
        while True:
            await pause()
            step = asyncio.ensure_future(anext(subscription))
            try:
                # A caller with a timeout abandons waits. A group's claim may not be interrupted without a delay.
                await asyncio.wait([step], timeout=None if subscription.group else chance.choice([None, 0.001]))
            finally:
                step.cancel()
                await asyncio.wait([step])
            if not step.cancelled():
                into.append(step.result().payload)

    alone = {(topic, n): [] for topic in topics for n in range(3)}
    groups = {topic: [] for topic in topics}
    reads = [read(await subscribe(stack, mesh, topic, None), into) for (topic, _), into in alone.items()]
    reads += [read(await subscribe(stack, mesh, topic, "desk"), groups[topic]) for topic in topics * 2]
    tasks = [*map(asyncio.create_task, reads)]
    try:
        for n in range(count):
            for topic in topics:
                await mesh.publish(topic, n)
                await pause()
            if n % 40 == 20:
                for client in await readers(mesh):
                    await mesh.store.command("CLIENT", "KILL", "ID", client["id"])
        await eventually(lambda: all(len(got) >= count for got in (*alone.values(), *groups.values())))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert all(got == [*range(count)] for got in (*alone.values(), *map(sorted, groups.values())))


async def test_readers_that_keep_up_write_nothing(mesh: Mesh, stack, endless_reads: None) -> None:
    quiet = asyncio.create_task(take(await subscribe(stack, mesh, "quiet", None), 1))
    news, bells = await subscribe(stack, mesh, "news", None), []
    for n in range(10):
        await blocked(mesh)
        got = asyncio.create_task(take(news, 1))
        await mesh.publish("news", n)
        assert await got == [n]
        (bell,) = await mesh.store.command("KEYS", mesh.keys.replies("*"))
        bells.append(await mesh.store.command("XRANGE", bell, "-", "+"))
    assert bells[2] == bells[-1]
    assert await mesh.store.command("PTTL", bell) > 0
    quiet.cancel()


async def test_a_broken_topic_fails_only_its_own_subscription(mesh: Mesh, stack, endless_reads: None) -> None:
    healthy = asyncio.create_task(take(await subscribe(stack, mesh, "news-2", None), 1))
    broken = await subscribe(stack, mesh, "news", None)
    await blocked(mesh)
    await mesh.store.command("SET", mesh.keys.topic("news"), "text", "EX", 60)
    with pytest.raises(MeshError, match="topic:news has the wrong type"):
        await take(broken, 1)
    await mesh.publish("news-2", 1)
    assert await healthy == [1]


async def test_the_caller_role_may_interrupt_the_read(mesh: Mesh, endless_reads: None) -> None:
    with closing(Users(mesh.url)) as users:
        url = users.role("caller", mesh.namespace)
        async with Mesh.connect(url, namespace=mesh.namespace) as caller, AsyncExitStack() as stack:
            quiet = asyncio.create_task(take(await subscribe(stack, caller, "quiet", None), 1))
            await blocked(mesh)
            await mesh.publish("news", 1)
            assert await take(await stack.enter_async_context(caller.subscribe("news", start="head")), 1) == [1]
            quiet.cancel()
        assert users.refused() == []


async def test_threads_of_the_sync_client_share_the_read(mesh: Mesh, endless_reads: None) -> None:
    def first(client: streammesh.sync.Mesh, topic: str) -> int:
        with client.subscribe(topic, start="head") as messages:
            return next(messages).payload

    client = await asyncio.to_thread(streammesh.sync.Mesh.connect, mesh.url, namespace=mesh.namespace)
    try:
        quiet = asyncio.create_task(asyncio.to_thread(first, client, "quiet"))
        await blocked(mesh)
        await mesh.publish("news", 1)
        assert await asyncio.wait_for(asyncio.to_thread(first, client, "news"), 30) == 1
        assert len(await readers(mesh)) == 1
        await mesh.publish("quiet", 2)
        assert await quiet == 2
    finally:
        await asyncio.to_thread(client.close)


async def survive(url: str, shards: int, fault) -> None:
    """Some subscribers wait during ``fault``, and the others read only afterwards."""
    async with Mesh.connect(url, shards=shards, patience=40) as mesh, AsyncExitStack() as stack:
        kinds = [(topic, group) for topic in "ab" for group in (None, "desk")]
        waiting = [asyncio.create_task(take(await subscribe(stack, mesh, *kind), 2)) for kind in kinds]
        busy = await subscribe(stack, mesh, "a", None)
        for topic in "ab":
            await mesh.publish(topic, "before")
        assert await take(busy, 1) == ["before"]
        await asyncio.to_thread(fault, mesh)
        for topic in "ab":
            await mesh.publish(topic, "after")
        assert await asyncio.gather(*waiting) == [["before", "after"]] * 4
        assert await take(busy, 1) == ["after"]


async def test_subscriptions_survive_a_restart(tmp_path: Path) -> None:
    server = Server("valkey", tmp_path)
    server.start()
    try:
        await survive(server.url, 4, lambda _: (server.kill(), server.start()))
    finally:
        server.kill()


@pytest.mark.full
async def test_subscriptions_survive_a_sentinel_failover(tmp_path: Path) -> None:
    with Sentinels("valkey", tmp_path / "nodes", replicas=1) as sentinels:
        await survive(sentinels.url, 1, lambda _: sentinels.primary().kill())


@pytest.mark.full
async def test_subscriptions_follow_their_slot_in_a_cluster(cluster: Cluster) -> None:
    def move(mesh: Mesh) -> None:
        slot = ask(cluster.owner(0), "CLUSTER", "KEYSLOT", mesh.keys.topic("a"))
        owners = map(cluster.owner, (0, 8000, 16000))
        cluster.move(slot, next(owner for owner in owners if owner is not cluster.owner(slot)))

    await survive(cluster.url, 6, move)


@pytest.mark.full
async def test_a_subscriber_that_was_busy_during_a_lossy_failover_rewinds_too(pair: Pair) -> None:  # noqa: F811
    async with Mesh.connect(pair.line.url) as mesh, AsyncExitStack() as stack:
        busy, waiting = [await subscribe(stack, mesh, "news", None) for _ in range(2)]

        def add(server: Server, entry: str, number: int) -> None:
            ask(server, "XADD", mesh.keys.topic("news"), entry, "payload", number)

        add(pair.old, "100-1", 1)
        await pair.copied()
        add(pair.old, "300-1", 2)
        assert await take(busy, 2) == await take(waiting, 2) == [1, 2]
        pair.switch()
        add(pair.new, "200-1", 3)
        add(pair.new, "400-1", 4)
        assert await take(waiting, 2) == await take(busy, 2) == [3, 4]
